"""run_due(skip_delays=True)."""

from unittest import mock

from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue, QueueError, Snooze, Unique, Worker, transitions
from django_nobroker.db.clock import Now
from django_nobroker.models import KeyControl, Ticket
from django_nobroker.testing import run_due
from tests.support.work import Quiet, states


@tag("exhaustive")
class SkipDelaysTests(Quiet, TestCase):
    def test_jobs_run_in_the_order_of_their_due_times(self):
        def handler(job):
            if job.payload == "sleeping":
                job.sleep("wait", 7200)
            if job.payload == "retrying" and job.attempts < 3:
                raise OSError
            order.append(job.payload)

        order = []
        Queue("a").enqueue("scheduled", delay=86400, priority=10)
        Queue("b").enqueue("sleeping")
        Queue("c").enqueue("debounced", unique=Unique("key", debounce=3600))
        Queue("d").enqueue("retrying")
        stats = run_due(handler=handler, skip_delays=True)
        self.assertEqual(order, ["retrying", "debounced", "sleeping", "scheduled"])
        self.assertEqual((stats.succeeded, stats.failed), (4, 2))

    def test_only_delays_of_matching_queues_are_skipped(self):
        jobs = [Queue(name).enqueue(None, delay=3600) for name in ("org-1", "other")]
        run_due("org-*", lambda job: None, skip_delays=True)
        self.assertEqual(states(*jobs), ["done", "ready"])
        self.assertFalse(Job.objects.due().exists())

    def test_failing_job_uses_all_its_attempts(self):
        Queue().enqueue(None, max_attempts=6)
        stats = run_due(handler=lambda job: 1 / 0, skip_delays=True)
        self.assertEqual((stats.failed, stats.dead), (6, 1))

    def test_other_queues_keep_their_delays(self):
        Queue("a").enqueue(None, delay=60)
        other = Queue("b").enqueue(None, delay=30)
        self.assertEqual(run_due("a", lambda job: None, skip_delays=True).succeeded, 1)
        self.assertEqual(list(Job.objects.delayed()), [other])

    def test_jobs_that_cannot_run_do_not_keep_it_running(self):
        transitions.pause("default", "paused")
        jobs = [Queue(name).enqueue(None, delay=60) for name in ("paused", "no-handler", "tasks")]
        Job.objects.filter(queue="tasks").update(task="no.such.task")
        run_due(skip_delays=True)
        self.assertEqual(states(*jobs), ["ready"] * 3)

    @tag("exhaustive")
    def test_endless_delays_raise(self):
        def snooze(job):
            raise Snooze(60)

        for name, handler in [("a", snooze), ("b", lambda job: Queue("b").enqueue(1, delay=60))]:
            Queue(name).enqueue(None)
            with self.assertRaisesMessage(QueueError, "still delayed after 3 skipped delays"):
                run_due(name, handler, skip_delays=True, max_recursion=3)

    def test_many_scheduled_jobs_are_no_recursion(self):
        for minutes in range(1, 6):
            Queue().enqueue(None, delay=60 * minutes)
        stats = run_due(handler=lambda job: None, skip_delays=True, max_recursion=2)
        self.assertEqual(stats.succeeded, 5)


class DelayEndsBetweenRunsTests(Quiet, TestCase):
    """A delay ends by itself, after the worker's last poll and before the next delay is skipped."""

    def after_runs(self, *actions):
        """Call one action after each run of a worker; return those that are left."""
        run, pending = Worker.run, list(actions)

        def run_and_act(worker, **options):
            stats = run(worker, **options)
            if pending:
                pending.pop(0)()
            return stats

        self.enterContext(mock.patch.object(Worker, "run", run_and_act))
        return pending

    def run_and_then(self, end_delay):
        """Return the payloads in the order in which they ran."""
        order = []
        self.after_runs(end_delay)
        run_due(handler=lambda job: order.append(job.payload), skip_delays=True)
        return order

    def test_job_runs(self):
        Queue().enqueue("soon", delay=3600)
        self.assertEqual(self.run_and_then(Job.objects.all().run_now), ["soon"])

    @tag("lengthy")
    def test_job_runs_before_the_next_delay_is_skipped(self):
        soon = Queue().enqueue("soon", delay=3600)
        Queue().enqueue("later", delay=7200, priority=10)
        order = self.run_and_then(Job.objects.filter(pk=soon.pk).run_now)
        self.assertEqual(order, ["soon", "later"])

    def test_job_of_a_paused_key_runs(self):
        def end_pause():
            KeyControl.objects.update(paused_until=Now())
            Ticket.objects.exclude(check_at=None).update(check_at=Now())

        Queue().enqueue("paused", limit=Limit(1, key="key"))
        transitions.pause_key("default", "key", 3600)
        self.assertEqual(self.run_and_then(end_pause), ["paused"])

    @tag("lengthy")
    def test_endless_delays_raise(self):
        def snooze(job):
            raise Snooze(3600)

        Queue().enqueue(None)
        left = self.after_runs(*[Job.objects.all().run_now] * 10)
        with self.assertRaisesMessage(QueueError, "still delayed after 3 skipped delays"):
            run_due(handler=snooze, skip_delays=True, max_recursion=3)
        self.assertEqual(len(left), 6)

    def test_job_of_another_queue_does_not_start_another_run(self):
        Queue("other").enqueue(None, delay=3600)
        left = self.after_runs(*[Job.objects.all().run_now] * 2)
        run_due("default", lambda job: None, skip_delays=True)
        self.assertEqual(len(left), 1)
