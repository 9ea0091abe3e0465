# Prometheus alerts: list this file under rule_files in prometheus.yml.
#
# All web servers of a deployment report the same numbers, so the rules group them into one alert.
# If another label tells your deployments apart, add it to every `by (...)`.
groups:
  - name: nobroker
    rules:
      - alert: NobrokerQueueStalled
        expr: max by (job, cluster, namespace, env, queue) (nobroker_queue_stalled) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Jobs are due in the queue {{ $labels.queue }}, but none has started, progressed or finished."

      - alert: NobrokerLeaseExpired
        expr: max by (job, cluster, namespace, env, queue) (nobroker_queue_lease_expired) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "A job in the queue {{ $labels.queue }} lost its worker and has not been recovered."

      - alert: NobrokerBlockedJobsStuck
        expr: max by (job, cluster, namespace, env) (nobroker_blocked_stuck) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Blocked jobs wait for a dead or hung job, or no worker admits them. Run manage.py nobroker health."

      - alert: NobrokerNoWorker
        expr: |
          max by (job, cluster, namespace, env, queue) (
            nobroker_jobs{state="ready"} > 0 and ignoring (state) nobroker_queue_unserved == 1
          )
        labels: { severity: page }
        annotations:
          summary: "No worker serves the queue {{ $labels.queue }}, where {{ $value }} jobs are due."

      # 900 is the default MAX_WAIT.
      - alert: NobrokerJobsWait
        expr: |
          max by (job, cluster, namespace, env, queue) (
            nobroker_oldest_due_seconds > 900 unless nobroker_queue_paused == 1
          )
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}."

      # Retry counts as a failure. Let a task poll with Snooze, or exclude it with {task!="..."}.
      # The second part is for a task that runs in bursts, and fails in two half hours in a row.
      - alert: NobrokerTaskFailing
        expr: |
          max by (job, cluster, namespace, env, task) (
            increase(nobroker_task_attempts_failed_total[10m]) >= 3
              > 4 * increase(nobroker_task_jobs_done_total[10m])
            or
            increase(nobroker_task_attempts_failed_total[30m]) >= 3
              > 4 * increase(nobroker_task_jobs_done_total[30m])
              and increase(nobroker_task_attempts_failed_total[30m] offset 30m) >= 3
          )
        # As long as the window, so that one killed worker doesn't fire it.
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Over 80% of the attempts of {{ $labels.task }} fail."

      # increase() cannot see a new queue's counter that starts above 0. The second part does.
      - alert: NobrokerDeadLetters
        expr: |
          max by (job, cluster, namespace, env, queue) (increase(nobroker_jobs_dead_total[15m])) > 0
            or (
              max by (job, cluster, namespace, env, queue) (nobroker_jobs_dead_total) > 0
                unless on (job, cluster, namespace, env, queue)
                last_over_time(nobroker_jobs_dead_total[1h] offset 15m)
            )
        labels: { severity: ticket }
        annotations:
          summary: "The queue {{ $labels.queue }} has new dead letters."

      - alert: NobrokerPeriodicLate
        expr: max by (job, cluster, namespace, env) (nobroker_periodic_late) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Periodic jobs that no worker has enqueued in time: {{ $value }}."

      - alert: NobrokerPeriodicSkipping
        expr: max by (job, cluster, namespace, env) (nobroker_periodic_skipping) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Periodic jobs that keep being skipped: {{ $value }}."

      - alert: NobrokerPeriodicConflict
        expr: max by (job, cluster, namespace, env) (nobroker_periodic_conflict) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Workers have different PERIODIC settings."

      # Without metrics, no other alert can fire. This one fires for each deployment that has
      # reported in the last day and has stopped, or if none has reported at all.
      - alert: NobrokerNoMetrics
        expr: |
          (
            max by (job, cluster, namespace, env) (last_over_time(nobroker_workers[1d]))
              unless on (job, cluster, namespace, env) nobroker_workers
          ) or absent_over_time(nobroker_workers[1d])
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "No web server answers nobroker/metrics."
