"""Which jobs stop waiting for a second database, once one has waited for it in vain."""

from contextlib import closing, contextmanager, suppress
from unittest import mock

from django.db import OperationalError, connections
from django.test import SimpleTestCase

from django_nobroker import Job, policy
from django_nobroker.clock import Now
from django_nobroker.worker.connections import shortage
from django_nobroker.worker.connections.shortage import Shortage
from django_nobroker.worker.connections.waiting import ThreadWaiter
from django_nobroker.worker.retries import CONFLICTS, bypass_key
from tests.support.aliases import added_database
from tests.support.roles import PLENTY, Role, forget_shortages
from tests.support.rows import alter
from tests.support.shortage import HOUR, ShortageTestCase
from tests.support.work import eventually, fresh

TAGS = ["locks"]


class BypassTests(ShortageTestCase):
    def query(self, job):
        self.runs.append(job.pk)
        connections["other"].ensure_connection()

    @contextmanager
    def exhausted(self, handler):
        """Run a worker whose first job has given up; provide the connection that it lacked."""
        with (
            forget_shortages(),
            added_database(type(self), **Role(self, 1).settings),
            closing(connections.create_connection("other")) as site,
            mock.patch.object(Shortage, "is_exhausted", property(lambda one: one._has_given_up)),
            self.working(PLENTY, handler),
        ):
            site.ensure_connection()
            with mock.patch.object(shortage, "LONGEST_WAIT", 0.0):
                first = self.queue.enqueue(0)
                eventually(lambda: fresh(first).snoozes or fresh(first).finished_at)
            yield site
        Job.objects.all().delete()

    def assert_next_job_waits(self, handler, **columns):
        spy = mock.patch.object(
            ThreadWaiter, "pause", autospec=True, side_effect=ThreadWaiter.pause
        )
        with self.exhausted(handler) as site, spy as pause:
            alter(job := self.queue.enqueue(0, delay=HOUR), available_at=Now(), **columns)
            eventually(lambda: pause.called)
            site.close()
            self.assert_run_once(job)

    def test_next_job_is_snoozed_for_as_long_as_it_would_have_waited(self):
        for handler in (self.query, self.query_on_thread):
            with self.subTest(handler.__name__), self.exhausted(handler):
                job = self.queue.enqueue(0)
                eventually(lambda job=job: fresh(job).snoozes)
                pause = fresh(job).available_at - fresh(job).created_at
                self.assertGreaterEqual(pause.total_seconds(), 30)

    def test_job_that_would_use_an_attempt_waits(self):
        self.assert_next_job_waits(self.query, max_attempts=1)
        self.assert_next_job_waits(self.query, snoozes=CONFLICTS)

    def test_job_that_would_die_waits(self):
        self.assert_next_job_waits(policy(dead_on=OperationalError)(lambda job: self.query(job)))

    def test_job_that_would_swallow_the_error_waits(self):
        def swallow(job):
            with suppress(Exception):
                self.query(job)

        self.assert_next_job_waits(swallow)


class KeyTests(SimpleTestCase):
    def test_celery_task_always_waits(self):
        for backend, key in (("default", "shop.report"), ("@celery", None)):
            job = Job(task="shop.report", backend=backend, max_attempts=3, snoozes=0)
            self.assertEqual(bypass_key(mock.Mock(job=job)), key)
