"""Workers put the periodic jobs of their settings in force, and enqueue them when they are due."""

import logging
import threading
import unittest
from datetime import timedelta
from unittest import mock

from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead, Now, monotonic
from django_nobroker.models import Job, PeriodicSetting, Schedule
from django_nobroker.signals import job_enqueued
from django_nobroker.tasks import SUPPORTED
from django_nobroker.tasks.periodic import wanted
from django_nobroker.transitions import periodic, schedule_changes
from django_nobroker.worker.maintenance import schedules
from django_nobroker.worker.maintenance.schedules import DeclareSchedules
from tests.support.rows import SELDOM
from tests.support.work import Quiet, work
from tests.support.workbench import Bench

TAGS = ["inserts", "locks", "writes"]

SYNC = {"queue": "sync", "payload": 1, "every": SELDOM}


def setting(**entries):
    return override_settings(NOBROKER={"PERIODIC": entries})


class ScheduleTests(Quiet, TestCase):
    def make_due(self, *names):
        Schedule.objects.filter(pk__in=names).update(next_at=Ahead(-1))

    @setting(sync=SYNC)
    def test_periodic_setting_enqueues_and_runs_a_job(self):
        bench = Bench()
        bench.maintenance.tick()
        self.make_due("sync")
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(bench.returns, 1)
        seen = []
        work(lambda job: seen.append((job.payload, job.scheduled_for)), ["sync"])
        self.assertEqual(seen, [(1, Schedule.objects.get().last_at)])

    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Shanghai")
    def test_cron_uses_local_time_without_use_tz(self):
        with override_settings(
            NOBROKER={"PERIODIC": {"daily": {"queue": "sync", "payload": 1, "cron": "0 8 * * *"}}}
        ):
            bench = Bench()
        bench.maintenance.tick()
        schedule = Schedule.objects.with_last().get()
        # Eight o'clock in Shanghai, within the next day.
        self.assertEqual((schedule.next_at.hour, schedule.next_at.utcoffset()), (0, timedelta()))
        self.assertLessEqual(schedule.next_at - schedule.now, timedelta(days=1))
        self.make_due("daily")
        bench.make_due()
        bench.maintenance.tick()
        due = Schedule.objects.get().last_at
        self.assertEqual(Job.objects.get().scheduled_for, due)
        self.assertLess(abs((schedule.now - due).total_seconds()), 60)

    def burst_after_one_schedule(self, later):
        """Return a burst that ticks `later` s after its start, and has time for one schedule."""
        with setting(first=SYNC, second=SYNC):
            Bench().maintenance.tick()
            bench = Bench(queues=["other"], burst=True)
        Schedule.objects.update(next_at=Ahead(-600))
        due_schedules = periodic.due_schedules
        self.enterContext(
            mock.patch.object(periodic, "due_schedules", lambda *args: due_schedules(*args)[:1])
        )
        # Time stands still, except that each job uses up the budget of a tick.
        now = monotonic() + later
        self.enterContext(mock.patch.object(schedules, "monotonic", lambda: now + bench.returns))
        bench.maintenance.tick()
        self.assertEqual(Job.objects.count(), 1)
        return bench

    def test_burst_waits_for_schedules_that_were_due_at_its_start(self):
        bench = self.burst_after_one_schedule(later=0)
        bench.stop_conditions.check(busy=False)
        self.assertFalse(bench.context.is_stopping)
        bench.maintenance.tick()
        bench.maintenance.tick()
        bench.stop_conditions.check(busy=False)
        self.assertEqual((Job.objects.count(), bench.context.is_stopping), (2, True))

    def test_burst_does_not_wait_for_later_slots(self):
        bench = self.burst_after_one_schedule(later=3600)
        bench.stop_conditions.check(busy=False)
        self.assertTrue(bench.context.is_stopping)

    def test_maintenance_wakes_for_the_next_slot(self):
        with setting(sync={**SYNC, "every": 1}):
            bench = Bench()
            bench.maintenance.tick()
        self.assertLessEqual(bench.maintenance.schedules.due_at, monotonic() + 1)
        Schedule.objects.update(next_at=Ahead(5))
        bench.make_due()
        with mock.patch("django_nobroker.worker.maintenance.tick_interval", return_value=60):
            self.assertLessEqual(bench.maintenance.tick(), 5)

    def test_broken_schedule_does_not_block_the_others(self):
        with setting(bad={**SYNC, "queue": "a"}, good=SYNC):
            bench = Bench()
        bench.maintenance.tick()
        Schedule.objects.filter(pk="bad").update(every=None, cron="no cron at all !")
        self.make_due("bad", "good")
        bench.make_due()
        logging.getLogger("django_nobroker").setLevel(logging.ERROR)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            bench.maintenance.tick()
        self.assertIn("The periodic job bad cannot be enqueued by this worker", logs.output[0])
        self.assertEqual(len(logs.output), 1)
        self.assertEqual(Queue("sync").stats().ready, 1)

    def test_refused_schedule_is_retried_after_a_change(self):
        schedule_changes.add_schedule("default", "sync", {"every": SELDOM, "payload_text": "1"})
        Schedule.objects.update(every=None, cron="0 7 * * *", timezone="No/Where")
        bench = Bench()
        logging.getLogger("django_nobroker").setLevel(logging.ERROR)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            # As when workers that know the zone take slots meanwhile.
            for revision in range(3):
                Schedule.objects.update(next_at=Ahead(-1), revision=revision)
                bench.make_due()
                bench.maintenance.tick()
        self.assertEqual(len(logs.output), 1)
        schedule_changes.change_schedule(Schedule.objects.get(), {"timezone": "UTC"})
        self.make_due("sync")
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(Job.objects.count(), 1)

    def test_worker_without_schedules_polls_once_in_ten_seconds(self):
        bench = Bench()
        bench.maintenance.tick()
        for task in bench.maintenance.tasks:
            task.due_at = float("inf")
        bench.maintenance.schedules.due_at = 0.0
        with self.assertNumQueries(1):
            bench.maintenance.tick()
        with self.assertNumQueries(0):
            bench.maintenance.tick()

    def test_long_poll_interval_does_not_extend_the_settings_expiry(self):
        with setting(sync=SYNC):
            Bench(poll_interval=3600).maintenance.tick()
        self.assertFalse(PeriodicSetting.objects.filter(held_until__gt=Ahead(120)).exists())

    def test_a_worker_for_another_database_leaves_the_settings_alone(self):
        with setting(sync=SYNC), mock.patch("django_nobroker.sql.database", return_value="x"):
            Bench().maintenance.tick()
        self.assertFalse(Schedule.objects.exists())

    def test_old_release_logs_why_its_setting_is_not_applied(self):
        with setting(old=SYNC):
            old = Bench()
        with setting(new=SYNC):
            new = Bench()
        old.maintenance.tick()
        new.maintenance.tick()
        logging.getLogger("django_nobroker").setLevel(logging.WARNING)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            for _ in range(2):
                old.make_due()
                old.maintenance.tick()
        self.assertEqual(len(logs.output), 1)
        self.assertIn("replaced by other settings", logs.output[0])
        self.assertEqual(Schedule.objects.get().name, "new")


@tag("exhaustive", "locks")
class TogetherTests(Quiet, TransactionTestCase):
    @tag("exhaustive", "locks")
    def test_ten_workers_starting_together_enqueue_each_slot_once(self):
        names = [f"s{number}" for number in range(5)]
        with setting(**{name: {**SYNC, "overlap": True} for name in names}):
            benches = [Bench() for _ in range(10)]
        self.beat_together(benches)
        self.assertEqual(sorted(Schedule.objects.values_list("name", flat=True)), names)
        self.assertEqual(Job.objects.count(), 0)
        Schedule.objects.update(next_at=Ahead(-1))
        for bench in benches:
            bench.make_due()
        self.beat_together(benches)
        self.assertEqual(Job.objects.count(), 5)
        self.assertEqual(Schedule.objects.filter(next_at__gt=Now()).count(), 5)

        for bench in benches:
            [task] = [one for one in bench.maintenance.tasks if isinstance(one, DeclareSchedules)]
            self.assertTrue(task.is_in_force)

    @setting(sync=SYNC)
    def test_burst_worker_runs_due_periodic_jobs_before_exiting(self):
        Bench().maintenance.tick()
        for _ in range(3):
            Schedule.objects.update(next_at=Ahead(-1))
            self.assertEqual(work(lambda job: None, ["sync"], poll_interval=30).succeeded, 1)

    @setting(sync=SYNC)
    def test_job_enqueued_receivers_do_not_block_maintenance(self):
        threads = []

        def receive(job, **kwargs):
            threads.append(threading.current_thread().name)

        Bench().maintenance.tick()
        Schedule.objects.update(next_at=Ahead(-1))
        job_enqueued.connect(receive)
        self.addCleanup(job_enqueued.disconnect, receive)
        work(lambda job: None, ["sync"])
        self.assertEqual(threads, ["nobroker-dispatcher"])

    def beat_together(self, benches):
        start = threading.Barrier(len(benches))

        def tick(bench):
            start.wait()
            bench.maintenance.tick()
            bench.maintenance.db.close()

        threads = [threading.Thread(target=tick, args=[bench]) for bench in benches]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


@unittest.skipUnless(SUPPORTED, "needs a tasks framework")
class TaskTests(Quiet, TestCase):
    def run_slot(self, **entry):
        with setting(task={"every": SELDOM, **entry}):
            Bench().maintenance.tick()
        Schedule.objects.update(next_at=Ahead(-1))
        [schedule] = periodic.due_schedules("default")
        return next(iter(periodic.take_slots([schedule])), None)

    def test_periodic_task_uses_its_own_options(self):
        job = self.run_slot(task="tests.task_samples.fail_twice")
        self.assertEqual((job.queue, job.max_attempts), ("default", 2))

    def test_periodic_task_runs_with_its_arguments(self):
        job = self.run_slot(task="tests.task_samples.add", args=[1], kwargs={"b": 2}, queue="sums")
        work(queues=["sums"])
        self.assertEqual(Job.objects.get(pk=job.pk).result, "3")

    def test_worker_advises_checking_the_path_of_an_unimportable_periodic_task(self):
        entry = {"task": "tests.nightly_report", "every": 3600}
        with self.settings(NOBROKER={"PERIODIC": {"nightly": entry}}):
            [problem] = wanted().problems
        self.assertIn("Check the path.", problem)

    def test_unimportable_periodic_task_is_still_enqueued(self):
        job = self.run_slot(task="tests.support.broken.task")
        self.assertEqual((job.task, job.state), ("tests.support.broken.task", "ready"))
