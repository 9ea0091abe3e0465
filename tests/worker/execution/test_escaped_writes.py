"""Writes under asyncio.run() survive a rollback, so their job must not run again."""

import asyncio
from unittest import skipIf

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import SimpleTestCase, TransactionTestCase

from django_nobroker import Queue, Retry, Snooze, policy
from django_nobroker.worker.execution.sync_thread import WRITE
from tests.support.work import Quiet, fresh, work

TAGS = ["locks"]


def write():
    asyncio.run(Group.objects.acreate(name=f"group {Group.objects.count()}"))


def fail():
    raise OSError("down")


@skipIf(connection.vendor == "sqlite", "the job's transaction blocks such writes")
class EscapedWriteTests(Quiet, TransactionTestCase):
    def run_job(self, handler):
        job = Queue().enqueue(1)
        work(handler)
        return fresh(job)

    def assert_dead(self, job):
        self.assertEqual((job.state, job.attempts), ("dead", 1))
        self.assertRegex(job.last_error, r"asyncio\.run\(\).*async_to_sync\(\)")

    def assert_retried(self, job):
        self.assertEqual((job.state, job.last_error), ("ready", "OSError: down"))

    def test_atomic_job_is_dead_after_any_rollback(self):
        for error in (OSError("down"), Retry(delay=60), Snooze(60)):

            @policy(atomic=True)
            def handler(job, error=error):
                write()
                raise error

            with self.subTest(type(error).__name__):
                self.assert_dead(self.run_job(handler))

    def test_job_is_dead_after_the_rollback_of_a_step(self):
        self.assert_dead(self.run_job(lambda job: job.step("book", lambda: (write(), fail()))))

    def test_later_step_does_not_hide_the_rollback(self):
        def handler(job):
            with self.assertRaises(OSError):
                job.step("book", lambda: (write(), fail()))
            job.step("other", int)
            fail()

        self.assert_dead(self.run_job(handler))

    def test_atomic_job_that_commits_is_done(self):
        self.assertEqual(self.run_job(policy(atomic=True)(lambda job: write())).state, "done")

    def test_job_is_retried_after_a_committed_step(self):
        def book():
            write()
            transaction.on_commit(fail)

        # A second attempt would succeed, and a slow worker could still get to it.
        handler = policy(backoff=[3600])(lambda job: job.step("book", book))
        self.assert_retried(self.run_job(handler))

    def test_job_without_a_transaction_is_retried(self):
        self.assert_retried(self.run_job(lambda job: (job.step("other", int), write(), fail())))

    def test_job_is_retried_after_harmless_queries(self):
        @policy(atomic=True)
        def handler(job):
            asyncio.run(Group.objects.acount())
            asyncio.run(Group.objects.filter(name="none").aupdate(name="other"))
            asyncio.run(sync_to_async(job.set_progress)(0.5))
            fail()

        self.assert_retried(self.run_job(handler))


class StatementTests(SimpleTestCase):
    def test_writes_are_told_from_reads(self):
        for statement, is_write in {
            "insert into t values (1)": True,
            "/* app */ -- note\n UPDATE t SET n = 1": True,
            "WITH gone AS (DELETE FROM t RETURNING n) SELECT n FROM gone": True,
            "WITH old AS (SELECT 1) INSERT INTO t SELECT * FROM old": True,
            "WITH old AS (SELECT n FROM t FOR UPDATE ) SELECT REPLACE(n, 1, 2) FROM old": False,
            "SELECT n FROM t FOR UPDATE NOWAIT": False,
        }.items():
            with self.subTest(statement):
                self.assertEqual(bool(WRITE.match(statement)), is_write)
