"""enqueue_on_commit(), with the project's data in one database and its jobs in another."""

from contextlib import suppress
from unittest import mock

from django.conf import settings
from django.db import connections, transaction
from django.test import TransactionTestCase
from django.utils import translation

from django_nobroker import Job, Queue, QueueError, SerializationError, conf
from django_nobroker.tasks.framework import task
from tests.task_samples import add


@task
def language():
    return translation.get_language()


def enqueue_both(value):
    return Queue().enqueue_on_commit(value), add.enqueue_on_commit(value)


class OnCommitTests(TransactionTestCase):
    def setUp(self):
        data = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}}
        self.enterContext(
            mock.patch.dict(settings.DATABASES, data=settings.DATABASES["default"] | data)
        )
        self.enterContext(mock.patch.object(type(self), "databases", {"default", "data"}))
        middleware = ["django_nobroker.middleware.LocaleMiddleware"]
        self.enterContext(
            self.settings(NOBROKER={"COMMIT_DATABASE": "data", "MIDDLEWARE": middleware})
        )
        connections["data"].ensure_connection()
        self.addCleanup(connections.__delitem__, "data")
        self.addCleanup(connections["data"].connection.close)

    def assert_written(self, value):
        found = [job.payload for job in Job.objects.order_by("id")]
        self.assertEqual(found, [value, {"args": [value], "kwargs": {}}])

    def test_jobs_are_written_at_the_commit(self):
        with transaction.atomic("data"), self.assertNumQueries(0):
            self.assertEqual(enqueue_both(1), (None, None))
        self.assert_written(1)

    def test_rollback_writes_no_jobs(self):
        with suppress(KeyError), transaction.atomic("data"):
            enqueue_both(1)
            raise KeyError
        self.assertFalse(Job.objects.exists())

    def test_savepoint_rollback_drops_only_its_own_jobs(self):
        with transaction.atomic("data"):
            enqueue_both(1)
            with suppress(KeyError), transaction.atomic("data"):
                enqueue_both(2)
                raise KeyError
        self.assert_written(1)

    def test_jobs_are_written_at_once_outside_a_transaction(self):
        enqueue_both(1)
        self.assert_written(1)

    async def test_async_variants_write_jobs(self):
        await Queue().aenqueue_on_commit(1)
        await add.aenqueue_on_commit(1)
        self.assertEqual(await Job.objects.acount(), 2)

    def test_arguments_and_metadata_are_those_of_the_call(self):
        with transaction.atomic("data"), translation.override("de"):
            enqueue_both(value := [1])
            value.append(2)
        self.assert_written([1])
        for job in Job.objects.all():
            self.assertIn("de", job.metadata.values())

    def test_validation_does_not_wait_for_the_commit(self):
        with transaction.atomic("data"):
            self.assertRaises(SerializationError, Queue().enqueue_on_commit, {1})
            self.assertRaises(QueueError, Queue().enqueue_on_commit, 1, priority=101)
            self.assertRaises(TypeError, add.enqueue_on_commit, c=1)
            self.assertRaises(TypeError, add.enqueue_on_commit, {1})
        self.assertFalse(Job.objects.exists())

    def test_immediate_backend_runs_at_the_commit_inside_middleware(self):
        with self.settings(
            TASKS={"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}}
        ):
            with transaction.atomic("data"), translation.override("de"):
                language.enqueue_on_commit()
                self.assertEqual(add.enqueue(0).id, "1")
            self.assertEqual(language.get_result(2).return_value, "de")

    def test_unknown_commit_database_is_a_problem(self):
        with self.settings(NOBROKER={"COMMIT_DATABASE": "nowhere"}):
            self.assertIn("COMMIT_DATABASE", conf.problems()[0].message)
