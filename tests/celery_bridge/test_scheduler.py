"""The project's own scheduler, under the lease."""

import threading
from datetime import UTC, datetime, timedelta
from unittest import mock

from celery import beat as celery_beat
from celery.schedules import schedule
from django.db import OperationalError
from django.test import TransactionTestCase, tag

from django_nobroker import Job
from django_nobroker.celery import adapter, beat_records, outbox, scheduler, schedulers
from django_nobroker.models import CeleryRecord, Schedule
from django_nobroker.reports import health
from django_nobroker.testing import run_due

from .base import BridgeMixin

HOUR = timedelta(hours=1)
LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)


class Hourly(schedule):
    """Due every hour, on a clock that tests set."""

    time = LONG_AGO

    def __init__(self, *args, **kwargs):
        super().__init__(HOUR)

    def now(self):
        return Hourly.time


class Saving(celery_beat.Scheduler):
    """Saves its runs where all hosts read them, as django-celery-beat does."""

    saved = {}

    def setup_schedule(self):
        super().setup_schedule()
        for name, entry in self.schedule.items():
            entry.last_run_at = self.saved.get(name, entry.last_run_at)

    def sync(self):
        ran = {name: one.last_run_at for name, one in self.schedule.items() if one.total_run_count}
        self.saved.update(ran)


class Locking(Saving):
    """Holds a lock from its start until it is closed, as RedBeat does."""

    holders = []

    def setup_schedule(self):
        super().setup_schedule()
        self.holders.append(self)

    def close(self):
        self.holders.remove(self)
        super().close()


class Undecided(Hourly):
    def is_due(self, last_run_at):
        raise ValueError("no such holiday")


def expire_lease():
    CeleryRecord.objects.filter(kind="lease").update(value="null", expires_at=LONG_AGO)


def problems():
    return [text for text in health.check("default").problems if "scheduler" in text]


class SchedulerTests(BridgeMixin, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(Hourly, "time", LONG_AGO))
        self.enterContext(mock.patch.dict(Saving.saved))
        self.enterContext(mock.patch.object(Locking, "holders", []))
        self.enterContext(mock.patch.object(celery_beat.logger, "disabled", True))
        self.configure(beat_schedule={"bill": {"task": "echo", "schedule": Hourly(), "args": [1]}})

    def take_over(self, cls="celery.beat:PersistentScheduler"):
        expire_lease()
        beat = scheduler.Beat(self.app, cls)
        self.assertTrue(beat.acquire())
        self.tick(beat)
        return beat

    def tick(self, beat):
        beat._next_tick = 0
        beat.tick()

    def test_lease_has_one_holder_until_it_is_closed(self):
        first, second = self.take_over(), scheduler.Beat(self.app, Saving)
        self.assertFalse(second.acquire())
        first.close()
        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.assertTrue(second.acquire())

    def test_successor_logs_a_holder_that_stopped_renewing(self):
        self.take_over()
        CeleryRecord.objects.filter(kind="lease").update(expires_at=LONG_AGO)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.assertTrue(scheduler.Beat(self.app, Saving).acquire())
        self.assertIn("has died or hangs", logs.output[0])

    @tag("lengthy")
    def test_successors_neither_repeat_nor_postpone_a_slot(self):
        for cls in ("celery.beat:PersistentScheduler", celery_beat.Scheduler, Saving):
            with self.subTest(cls):
                Job.objects.all().delete()
                CeleryRecord.objects.all().delete()
                counts = []
                for _ in range(6):
                    self.take_over(cls)
                    counts.append(Job.objects.count())
                    Hourly.time += HOUR / 2
                self.assertEqual(counts, [0, 0, 1, 1, 2, 2])

    def test_former_holder_publishes_nothing(self):
        former = self.take_over()
        Hourly.time += HOUR
        self.take_over()
        with self.assertLogs("django_nobroker", "WARNING"):
            self.tick(former)
        self.assertEqual((Job.objects.count(), former.is_held), (1, False))

    def test_run_that_was_published_but_not_saved_is_not_repeated(self):
        first = self.take_over(Saving)
        Hourly.time += HOUR
        with mock.patch.object(Saving, "sync", side_effect=KeyboardInterrupt):
            self.assertRaises(KeyboardInterrupt, self.tick, first)
        Saving.saved["bill"] = LONG_AGO
        self.take_over(Saving)
        self.assertEqual(Job.objects.count(), 1)

    @tag("lengthy")
    def test_scheduler_that_raises_loses_the_lease_and_fails_the_health_check(self):
        beat = self.take_over(Saving)
        self.assertEqual(problems(), [])
        with (
            mock.patch.object(Saving, "tick", side_effect=KeyError),
            self.assertLogs("django_nobroker", "ERROR"),
        ):
            self.tick(beat)
        self.assertFalse(beat_records.is_running())
        self.assertIn("KeyError", problems()[0])

    def test_scheduler_that_is_given_up_is_closed_without_its_unwritten_runs(self):
        for error in (KeyError, scheduler._LeaseLost):
            with self.subTest(error):
                beat = self.take_over(Locking)
                Hourly.time += HOUR
                with (
                    mock.patch.object(outbox, "write", side_effect=error),
                    self.assertLogs("django_nobroker", "WARNING"),
                ):
                    self.tick(beat)
                self.assertEqual((beat.is_held, Locking.holders, Saving.saved), (False, [], {}))
                CeleryRecord.objects.all().delete()

    def test_scheduler_that_fails_to_start_is_closed(self):
        with (
            mock.patch.object(schedulers, "restore", side_effect=OperationalError),
            self.assertLogs("django_nobroker", "ERROR"),
        ):
            self.take_over(Locking)
        self.assertEqual(Locking.holders, [])

    def test_receiver_polls_often_for_the_lock_of_a_predecessor(self):
        sleeps = []

        def acquire(sender, **kwargs):
            sleeps.append(sender.scheduler.max_interval)

        celery_beat.signals.beat_init.connect(acquire)
        self.addCleanup(celery_beat.signals.beat_init.disconnect, acquire)
        with mock.patch.object(Locking, "lock_key", "redbeat::lock", create=True):
            self.take_over(Locking)
        self.assertEqual((sleeps, Locking.holders[0].max_interval), ([beat_records.POLL], 300))

    def test_scheduler_waits_during_an_outage(self):
        beat = self.take_over(Saving)
        Hourly.time += HOUR
        with (
            mock.patch.object(beat, "_renew", side_effect=OperationalError),
            mock.patch.object(Saving, "tick") as tick,
        ):
            self.tick(beat)
        tick.assert_not_called()
        self.tick(beat)
        self.assertEqual((Job.objects.count(), problems()), (1, []))

    @tag("lengthy")
    def test_tick_whose_connection_is_lost_is_written_once(self):
        beat = self.take_over(Saving)
        write = beat._write
        for count, is_committed in enumerate((False, True), 1):

            def fail(*, is_retry, is_committed=is_committed):
                if is_retry:
                    return
                if is_committed:
                    write()
                raise OperationalError

            Hourly.time += HOUR
            with mock.patch.object(beat, "_write", fail), self.assertLogs("django_nobroker"):
                self.tick(beat)
            self.tick(beat)
            self.assertEqual((Job.objects.count(), problems()), (count, []))
            self.assertEqual(Saving.saved, {"bill": Hourly.time})

    @tag("lengthy")
    def test_entry_that_cannot_be_sent_fails_the_health_check_until_it_is_sent(self):
        options = {"queue": "a b"}
        entry = {"task": "echo", "schedule": Hourly(), "args": [2], "options": options}
        self.app.conf.beat_schedule["report"] = entry
        beat = self.take_over(celery_beat.Scheduler)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            for _ in range(2):
                Hourly.time += HOUR
                self.tick(beat)
                self.tick(beat)
        [line] = logs.output
        self.assertIn("'a b' is not a valid queue name", line)
        self.assertIn("cannot publish 'report'", problems()[0])
        self.assertEqual(Job.objects.count(), 2)
        options.clear()
        Hourly.time += HOUR
        self.tick(beat)
        self.tick(beat)
        self.assertEqual((Job.objects.count(), problems()), (4, []))

    def test_entry_whose_schedule_raises_does_not_stop_the_others(self):
        self.app.conf.beat_schedule["report"] = {"task": "echo", "schedule": Undecided()}
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            beat = self.take_over(celery_beat.Scheduler)
            Hourly.time += HOUR
            for _ in range(3):
                self.tick(beat)
        [line] = logs.output
        self.assertIn("no such holiday", line)
        self.assertIn("cannot publish 'report'", problems()[0])
        self.assertEqual(Job.objects.count(), 1)

    def test_invalid_entry_is_reported_and_does_not_stop_the_others(self):
        self.app.conf.beat_schedule["report"] = {"task": "echo", "schedule": 5, "enabled": False}
        beat = self.take_over()
        Hourly.time += HOUR
        self.tick(beat)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            adapter._Maintenance(self.app, "worker", None).run()
        self.assertIn("'enabled'", logs.output[0])
        self.assertIn("cannot publish 'report'", problems()[0])
        self.assertEqual(Job.objects.count(), 1)

    @tag("lengthy")
    def test_periodic_job_that_cannot_publish_fails_the_health_check(self):
        self.configure(beat_schedule={"bill": {"task": "echo", "schedule": 10**8, "args": [id]}})
        run_due()
        Schedule.objects.update(next_at=datetime.now(UTC) - timedelta(seconds=5))
        run_due()
        self.assertIn("cannot publish 'bill'", problems()[0])

    def test_priority_is_clamped(self):
        self.app.conf.beat_schedule["bill"]["options"] = {"priority": 255}
        beat = self.take_over()
        Hourly.time += HOUR
        self.tick(beat)
        self.task("echo").apply_async([1], priority=-101)
        self.assertEqual({job.priority for job in Job.objects.all()}, {100, -100})

    def start_blocking_scheduler(self):
        """Return a BeatThread whose ticks release `self.ticks` and wait for `self.released`."""
        self.ticks, self.released = threading.Semaphore(0), threading.Event()
        tick = mock.patch.object(
            Locking, "tick", lambda _: self.ticks.release() or self.released.wait()
        )
        self.enterContext(tick)
        thread = scheduler.BeatThread(self.app, Locking)
        self.addCleanup(thread.stop)
        self.addCleanup(self.released.set)
        thread.maintain()
        self.assertTrue(self.ticks.acquire(timeout=30))
        return thread

    def test_lease_is_renewed_during_a_slow_tick(self):
        thread = self.start_blocking_scheduler()
        thread._beat._renewed_at = thread._beat.active_at = (
            thread._beat.active_at - beat_records.lease_seconds() - 1
        )
        CeleryRecord.objects.filter(kind="lease").update(expires_at=LONG_AGO)
        thread.maintain()
        self.assertEqual((beat_records.is_running(), problems()), (True, []))

    @tag("lengthy")
    def test_scheduler_that_hangs_is_reported_replaced_and_closed(self):
        thread = self.start_blocking_scheduler()
        for count in range(1, scheduler.MOST_HUNG + 1):
            self.assertEqual(len(Locking.holders), count)
            thread._beat.active_at -= scheduler.hang_seconds() + 1
            with self.assertLogs("django_nobroker", "ERROR"):
                thread.maintain()
            self.assertIn("has not returned", problems()[0])
            thread.maintain()
            self.assertEqual(beat_records.is_running(), count < scheduler.MOST_HUNG)
            self.assertTrue(count == scheduler.MOST_HUNG or self.ticks.acquire(timeout=30))
        self.released.set()
        for hung in thread._hung:
            hung.join(30)
        self.assertEqual(Locking.holders, [])

    @tag("lengthy")
    def test_burst_worker_publishes_what_is_due_and_releases_the_lease(self):
        self.take_over().close()
        Hourly.time += HOUR
        scheduler.BeatThread(self.app).run_once()
        self.assertEqual((Job.objects.count(), beat_records.is_running()), (1, False))

    @tag("lengthy")
    def test_health_check_fails_if_no_scheduler_runs(self):
        self.app.conf.beat_scheduler = Saving
        self.assertIn("No worker runs", problems()[0])
        self.take_over().close()
        self.assertEqual(problems(), [])
        expire_lease()
        self.assertIn("No worker runs", problems()[0])

    def start_celery_beat(self, cls):
        service = celery_beat.Service(self.app, scheduler_cls=cls)
        with self.assertLogs("django_nobroker", "WARNING"):
            celery_beat.signals.beat_init.send(sender=service)
        service.scheduler.tick()
        self.addCleanup(service.scheduler.close)
        return service

    def test_celery_beat_waits_for_the_lease(self):
        self.app.conf.beat_scheduler = Saving
        worker = self.take_over(Saving)
        service = self.start_celery_beat(Saving)
        Hourly.time += HOUR
        service.scheduler.tick()
        self.assertEqual(Job.objects.count(), 0)
        worker.close()
        service.scheduler.tick()
        service.scheduler.close.__self__._stopped.set()
        service.scheduler.close.__self__._thread.join(30)
        self.assertEqual(Job.objects.count(), 1)

    def test_celery_beat_closes_the_scheduler_that_it_does_not_run(self):
        self.app.conf.beat_scheduler = Locking
        self.take_over(Saving)
        self.start_celery_beat(Locking)
        self.assertEqual(Locking.holders, [])

    def test_celery_beat_leaves_a_plain_schedule_to_the_workers(self):
        entries = {"bill": {"task": "echo", "schedule": 10**8, "args": [1]}}
        self.configure(beat_schedule=entries, beat_scheduler=celery_beat.Scheduler)
        self.start_celery_beat(celery_beat.Scheduler)
        self.assertFalse(beat_records.is_running())

    @tag("lengthy")
    def test_periodic_jobs_give_way_to_celery_beat_with_another_scheduler(self):
        self.configure(beat_schedule={"bill": {"task": "echo", "schedule": 10**8, "args": [1]}})
        self.start_celery_beat(Saving)
        run_due()
        Schedule.objects.update(next_at=datetime.now(UTC) - timedelta(seconds=5))
        run_due()
        self.assertEqual([job.state for job in Job.objects.all()], ["cancelled"])
