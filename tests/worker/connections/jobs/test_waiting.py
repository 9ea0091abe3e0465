"""A job's wait for a connection."""

from contextlib import closing
from unittest import mock

from django.db import connections
from django.test import SimpleTestCase

from django_nobroker.worker.connections import shortage, thread_state
from django_nobroker.worker.connections.jobs.waiting import ThreadWaiter
from django_nobroker.worker.connections.shortage import Shortage
from django_nobroker.worker.connections.thread_state import WaitClock
from django_nobroker.worker.settling import retries
from tests.support.aliases import added_database
from tests.support.roles import PLENTY, Role
from tests.support.shortage import HOUR, ShortageTestCase
from tests.support.work import eventually, fresh

TAGS = ["locks"]


class SecondDatabaseTests(ShortageTestCase):
    def query(self, job):
        self.runs.append(job.pk)
        connections["other"].ensure_connection()

    @mock.patch.object(retries, "CROWDED_PAUSE", (HOUR, HOUR))
    @mock.patch.object(Shortage, "is_exhausted", property(lambda one: one._has_given_up))
    @mock.patch.object(ThreadWaiter, "pause", autospec=True, side_effect=ThreadWaiter.pause)
    def test_job_waits_although_the_previous_one_gave_up(self, pause):
        with (
            added_database(type(self), **Role(self, 1).settings),
            closing(connections.create_connection("other")) as site,
            self.working(PLENTY, self.query),
        ):
            site.ensure_connection()
            with mock.patch.object(shortage, "LONGEST_WAIT", 0.0):
                first = self.queue.enqueue(0)
                eventually(lambda: fresh(first).snoozes)
            pause.reset_mock()
            job = self.queue.enqueue(0)
            eventually(lambda: pause.called or fresh(job).snoozes)
            site.close()
            self.assert_run_once(job)


class ClockTests(SimpleTestCase):
    def test_overlapping_waits_of_two_threads_count_once(self):
        runner, other = WaitClock(), WaitClock()
        with mock.patch.object(thread_state, "monotonic", return_value=0) as now:
            runner.begin_wait()
            other.begin_wait()
            now.return_value = 20
            runner.end_wait()
            now.return_value = 25
            other.end_wait()
            runner.merge(other)
            now.return_value = 28
            self.assertEqual(runner.own_time(since=0), 3)
