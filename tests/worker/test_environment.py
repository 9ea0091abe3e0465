"""A copy of the database stays quiet: workers of another ENVIRONMENT run nothing in it."""

import threading
from datetime import UTC, datetime
from unittest import mock

from django.db import connections
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Format, Job, Minute, Schedule, WorkerProcess
from django_nobroker.sql import table_version
from tests.support.rows import HOUR, SELDOM, expire, seen_expired
from tests.support.work import DEADLINE, Quiet, states, work
from tests.support.workbench import Bench

PRODUCTION, STAGING = ({"ENVIRONMENT": name} for name in ("production", "staging"))


def nothing(job):
    pass


@tag("exhaustive")
class CopyTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        with override_settings(NOBROKER=PRODUCTION):
            work(nothing)

    def test_worker_changes_nothing_in_another_environments_database(self):
        queue = Queue()
        claimed = queue.enqueue(1)
        queue.lease_one()
        expire(claimed)
        seen_expired(claimed, seconds=HOUR)
        waiting = queue.enqueue(2)
        columns = {"queue": "default", "payload_text": "1", "every": SELDOM}
        Schedule.objects.create(name="sync", next_at=Ahead(-HOUR), **columns)
        old = Minute.objects.create(queue="default", minute=datetime(2020, 1, 1, tzinfo=UTC))
        with override_settings(NOBROKER=STAGING):
            with self.assertLogs("django_nobroker", "WARNING") as log:
                self.assertEqual(work(nothing).leased, 0)
            [line] = log.output
            self.assertIn("belongs to production, but this is staging", line)
        self.assertEqual(states(claimed, waiting), ["leased", "ready"])
        self.assertEqual(Job.objects.count(), 2)
        self.assertIn(old, Minute.objects.all())
        with override_settings(NOBROKER=PRODUCTION):
            work(nothing)
        self.assertNotEqual(states(claimed), ["leased"])
        self.assertEqual((states(waiting), Job.objects.count()), (["done"], 3))

    def test_worker_without_an_environment_runs_nothing_until_it_adopts_the_database(self):
        job = Queue().enqueue(1)
        with self.assertLogs("django_nobroker", "WARNING") as log:
            self.assertEqual(work(nothing).leased, 0)
        self.assertIn("belongs to production, but this process has no ENVIRONMENT", log.output[0])
        table_version.adopt("default")
        work(nothing)
        self.assertEqual(states(job), ["done"])

    @override_settings(NOBROKER=STAGING)
    def test_worker_notices_a_database_restored_from_another_environment(self):
        table_version.adopt("default")
        bench = Bench()
        bench.maintenance.tick()
        self.assertEqual(WorkerProcess.objects.get().queues, "*")
        for keys, leased in (
            # While a backup is loaded, its jobs may come first.
            ([], 0),
            (["env:production"], 0),
            (["env:production", "env:staging"], 0),
            (["env:staging"], 1),
        ):
            table_version.environment_rows("default").delete()
            Format.objects.bulk_create(Format(key=key) for key in keys)
            Queue().enqueue(1)
            bench.context.paused.read_at -= HOUR
            bench.lanes.expire()
            with self.subTest(keys):
                claimed = bench.claimer.claim()
                self.assertEqual(len(claimed), leased)
                bench.make_due()
                bench.maintenance.tick()
                self.assertEqual(WorkerProcess.objects.get().queues, "*" if leased else "")


class FirstStartTests(Quiet, TransactionTestCase):
    def test_only_one_of_several_starting_workers_adopts_the_database(self):
        """All have seen that there is no owner before the first of them writes one."""
        write, together = table_version.write, threading.Barrier(4, timeout=DEADLINE)

        def write_together(alias):
            write(alias)
            together.wait()

        def claim():
            table_version.claim("default")
            connections.close_all()

        def own():
            return [threading.current_thread().name]

        starts = [threading.Thread(target=claim, name=f"place-{number}") for number in range(4)]
        with (
            mock.patch.object(table_version, "own", own),
            mock.patch.object(table_version, "write", write_together),
        ):
            for start in starts:
                start.start()
            for start in starts:
                start.join(DEADLINE)
        self.assertEqual(len(table_version.environments("default")), 1)
