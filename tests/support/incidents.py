"""Scenes for the health check. Every name in them contains "secret"."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db.models.sql.compiler import SQLCompiler
from django.test import override_settings

from django_nobroker import Limit, Queue, Rate, Retry, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.exceptions import LeaseLost
from django_nobroker.integrations import adapters
from django_nobroker.models import (
    BLOCKED_OFFSET,
    Attempt,
    Format,
    Job,
    KeyControl,
    PeriodicSetting,
    Schedule,
    Ticket,
    WorkerProcess,
)
from django_nobroker.reports.presence import Presence
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.values.failures import Failure

from .reports import count_attempts, minute
from .rows import HOUR, alter, expire
from .workbench import Bench

QUEUE, TASK, KEY = "secret-queue", "secret.tasks.pay", "secret-key"


def ago(seconds):
    return datetime.now(UTC) - timedelta(seconds=seconds)


def enqueue(count=3, *, waited=0, task=TASK, **options):
    jobs = Queue(QUEUE).enqueue_many(range(count), **options)
    Job.objects.update(task=task)
    if waited:
        Job.objects.update(available_at=Ahead(-waited), created_at=Ahead(-waited))
    return jobs


def fail(error, *, times=1, jobs=3, task=TASK):
    """Leave jobs that await a retry."""
    failure = Failure.of(error)
    texts = {"error_class": failure.error_class, "traceback": failure.traceback}
    for job in enqueue(jobs, task=task, delay=HOUR):
        for number in range(1, times + 1):
            Attempt.objects.create(job=job, fence=number, number=number, ended_at=ago(60), **texts)
    Job.objects.update(attempts=times, error_class=failure.error_class, last_error=failure.message)


def hang():
    """Let one job have run for an hour, and the blocked ones have waited as long."""
    run_round("default")
    Queue(QUEUE).lease_one()
    running = Job.objects.filter(state="leased")
    running.update(leased_at=Ahead(-HOUR), lease_expires_at=Ahead(HOUR), progress_at=None)
    Job.objects.filter(state="ready").update(available_at=ago(HOUR) + BLOCKED_OFFSET)


def schedule(**columns):
    Schedule.objects.create(name="secret-schedule", every=60, payload_text="1", **columns)


class Scenes:
    """Each public method stages a site that has one worker. `stack` undoes the patches."""

    def __init__(self, stack):
        self._enter = stack.enter_context
        times = {"heartbeat_at": Ahead(HOUR), "started_at": Ahead(-HOUR)}
        WorkerProcess.objects.create(identity="secret-worker", queues="*", **times)

    def _set(self, **options):
        self._enter(override_settings(NOBROKER=options))

    def orm_cache(self):
        execute = SQLCompiler.execute_sql

        def cached(compiler, *args, **kwargs):
            if compiler.query.model is Schedule:
                compiler.as_sql()
                return []
            return execute(compiler, *args, **kwargs)

        self._enter(mock.patch.object(SQLCompiler, "execute_sql", cached))

    def no_connections(self):
        WorkerProcess.objects.update(versions=WorkerProcess.EXHAUSTED)

    def few_connections(self):
        WorkerProcess.objects.update(versions=WorkerProcess.SHORT)

    def no_worker(self):
        WorkerProcess.objects.all().delete()
        enqueue(waited=HOUR)

    def no_http_worker(self):
        self._set(API_CLIENTS={"node": {"TOKEN": "t" * 40, "QUEUES": [QUEUE], "ALLOW": ["work"]}})
        self.no_worker()

    def awaiting_worker(self):
        WorkerProcess.objects.all().delete()
        enqueue()

    def between_cron_workers(self):
        self._set(WORKER_GRACE=2 * HOUR)
        self.no_worker()

    def cron_worker_has_started(self):
        self._set(WORKER_GRACE=2 * HOUR)
        self.long_wait()

    def stopping(self):
        WorkerProcess.objects.update(versions=WorkerProcess.STOPPING)
        enqueue()

    def stalled(self):
        enqueue(waited=HOUR)

    def long_wait(self):
        self.stalled()
        minute(QUEUE, back=1, done=1)

    def backlog(self):
        enqueue(waited=100)

    def locked(self):
        self._enter(mock.patch.object(Presence, "is_silenced", True))

    def locked_too_long(self):
        self.locked()
        self.expired_lease()

    def expired_lease(self):
        enqueue()
        expire(*Queue(QUEUE).lease(3))

    def awaiting_recovery(self):
        WorkerProcess.objects.all().delete()
        enqueue(1)
        Queue(QUEUE).lease_one()
        Job.objects.update(lease_expires_at=Ahead(-1))

    def offline_before_expiry(self):
        self.awaiting_recovery()
        Job.objects.update(lease_expires_at=Ahead(HOUR), leased_by="secret-worker")
        WorkerProcess.objects.create(
            identity="secret-worker", queues="*", heartbeat_at=Ahead(-HOUR)
        )

    def own_consumer(self):
        self.offline_before_expiry()
        Job.objects.update(leased_by="secret-consumer")
        WorkerProcess.objects.create(identity="secret-online", queues="other")

    def dead_blocker(self):
        first, *_others = enqueue(ordered=KEY)
        run_round("default")
        alter(first, state="dead", finished_at=Now())
        run_round("default", [first.pk])

    def hung_holder(self):
        enqueue(limit=Limit(1, key=KEY))
        hang()

    def hung_dependency(self):
        enqueue(after=enqueue(1))
        hang()

    def long_run(self):
        # The URL imports no task to look for its time limit.
        self._enter(mock.patch("django_nobroker.reports.health.hangs._is_imported"))
        enqueue(1)
        hang()

    def unadmitted(self):
        enqueue(limit=Limit(1, key=KEY))
        Ticket.objects.update(check_at=Ahead(-HOUR))

    def rate_limited_mailing(self):
        enqueue(200, rate=Rate(1, per=HOUR, key=KEY))
        run_round("default")
        # An admitted job keeps its due time.
        Job.objects.due().update(available_at=Ahead(-HOUR), progress_at=Now())

    def late(self):
        schedule(next_at=Ahead(-HOUR))

    def skipping(self):
        [job] = enqueue(1, delay=HOUR)
        times = {"next_at": Ahead(HOUR), "last_at": Ahead(-HOUR), "skipped_at": Now()}
        schedule(task=TASK, last_job=job.pk, skipped_for=job.pk, **times)

    def paused_task_of_schedule(self):
        self.skipping()
        transitions.pause_task("default", TASK)

    def throttled_schedule(self):
        self.skipping()
        transitions.throttle_task("default", TASK, 1)

    def failing_schedule(self):
        # Only the schedule's name is secret, because the dead letter is a finding of its own.
        job = Queue().enqueue(1, subject="nobroker.schedule:secret-schedule")
        alter(job, state="dead", finished_at=Now())
        times = {"next_at": Ahead(2 * HOUR), "last_at": Ahead(-HOUR)}
        schedule(last_job=job.pk, from_settings=True, **times)

    def expiring_task(self):
        self.expired_jobs()
        Job.objects.update(finished_at=Ahead(-60))

    def paused_schedule(self):
        schedule(paused_at=Ahead(-HOUR))

    def periodic_conflict(self):
        PeriodicSetting.objects.create(
            conflict_since=Ahead(-HOUR), conflict_until=Ahead(HOUR), held_until=Now()
        )

    def unscheduled(self):
        WorkerProcess.objects.all().delete()
        self._set(PERIODIC={"secret-schedule": {"queue": QUEUE, "payload": 1, "every": 60}})

    def awaiting_schedule(self):
        self.unscheduled()
        minute(QUEUE, back=-5, done=1)

    def integration(self):
        adapter = mock.Mock(**{"problems.return_value": ["Cannot publish secret-entry."]})
        self._enter(mock.patch.dict(adapters.registry, other=adapter))

    def unusable(self):
        Format.objects.update_or_create(key="format", defaults={"version": 99})

    def other_environment(self):
        self._set(ENVIRONMENT="staging")
        Format.objects.create(key="env:production")

    def failing_queue(self):
        fail(OSError())

    def frequent_failures(self):
        minute(QUEUE, back=1, done=5, failed=20)
        minute(QUEUE, back=-1, done=1)
        fail(OSError(), jobs=20, task="")

    def failing_task(self, error=None):
        count_attempts(TASK, failed=3, at=ago(60))
        minute(QUEUE, back=1, failed=3)
        fail(error or OSError())

    def failing_handler(self):
        self._set(QUEUES={QUEUE: {"HANDLER": TASK}})
        self.failing_task()
        Job.objects.update(task="")

    def paused_after_failures(self):
        self.failing_task()
        transitions.pause_task("default", TASK)

    def polling(self):
        self.failing_task(Retry("Not yet"))

    def retry_after_error(self):
        error = Retry()
        error.__cause__ = OSError()
        self.failing_task(error)

    def killing_deploy(self):
        count_attempts(TASK, failed=6, at=ago(60))
        fail(LeaseLost(), times=2)

    def crashing(self):
        fail(LeaseLost(), times=3, jobs=1)

    def awaiting_deploy(self):
        enqueue(delay=50)
        Job.objects.update(unknown_since=Now(), error_class="ImportError")

    def stuck_deploy(self):
        self.awaiting_deploy()
        Job.objects.update(unknown_since=Ahead(-400))

    def unknown_task(self):
        """The worker is newer than the jobs, so their task was removed."""
        self.awaiting_deploy()
        Job.objects.update(created_at=Ahead(-2 * HOUR))

    def slower(self):
        count_attempts(TASK, done=[1] * 20, at=ago(600))
        count_attempts(TASK, done=[3] * 20)

    def dead_letters(self):
        fail(OSError())
        Attempt.objects.update(ended_at=Ahead(-6 * HOUR))
        Job.objects.update(state="dead", finished_at=Ahead(-6 * HOUR))

    def one_rejection(self):
        """The last job of a mailing is rejected, alone in its minute."""
        count_attempts(TASK, done=[1] * 199, at=ago(300))
        count_attempts(TASK, failed=1, dead=1)
        minute(QUEUE, back=5, done=199)
        minute(QUEUE, failed=1, dead=1)
        fail(OSError(), jobs=1)
        Job.objects.update(state="dead", finished_at=Now())

    def paused_queue(self):
        self.stalled()
        transitions.pause("default", QUEUE)

    def paused_key(self):
        enqueue(limit=Limit(5, key=KEY))
        transitions.pause_key("default", KEY)
        run_round("default")

    def throttled_key(self):
        enqueue(limit=Limit(5, key=KEY))
        transitions.resize_key("default", KEY, 1)
        run_round("default")

    def paused_task(self):
        enqueue(waited=HOUR)
        transitions.pause_task("default", TASK)
        bench = Bench(queues=[QUEUE], concurrency=5)
        for _ in range(3):
            assert not bench.claimer.claim()
        run_round("default")

    def long_pause(self):
        self.paused_task()
        KeyControl.objects.update(used_at=Ahead(-13 * HOUR))

    def planned_pause(self):
        self.long_pause()
        KeyControl.objects.update(paused_until=Ahead(HOUR))

    def overnight_pause(self):
        self.paused_task()
        KeyControl.objects.update(used_at=Ahead(-11 * HOUR))

    def long_pause_without_jobs(self):
        self.long_pause()
        transitions.delete(Job.objects.all())
        run_round("default")

    def expired_jobs(self):
        enqueue(expires=HOUR)
        Job.objects.update(expires_at=Ahead(-1))
        assert not Queue(QUEUE).lease(3)

    def throttled_task(self):
        self.paused_task()
        transitions.throttle_task("default", TASK, 1)
        run_round("default")

    def throttled_long_job(self):
        self._enter(mock.patch("django_nobroker.reports.health.hangs._is_imported"))
        self.throttled_task()
        hang()
