"""sys.exit(0) in a job may follow finished or unfinished work, so it makes a dead letter."""

import signal
import sys

from django.test import TestCase, tag

from django_nobroker import Queue, policy
from tests.support.work import Quiet, fresh, states, work


def leave(job):
    sys.exit(job.payload)


async def leave_async(job):
    sys.exit(job.payload)


@tag("any-database")
class ExitTests(Quiet, TestCase):
    @tag("lengthy")
    def test_exit_with_zero_is_neither_retried_nor_done(self):
        for handler in (leave, leave_async, policy(atomic=True)(lambda job: leave(job))):
            for code in (0, None):
                with self.subTest(handler=handler, code=code):
                    job = Queue().enqueue(code)
                    work(handler, max_jobs=1)
                    job = fresh(job)
                    self.assertEqual((job.state, job.attempts), ("dead", 1))
                    self.assertIn("catch SystemExit", job.failed_attempts.get().traceback)

    def test_exit_with_an_error_is_retried(self):
        jobs = [Queue().enqueue(code) for code in (1, "no key", "")]
        work(leave, max_jobs=3)
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_exit_with_zero_is_retried_if_retry_on_names_it(self):
        job = Queue().enqueue(0)
        work(policy(retry_on=SystemExit)(lambda job: leave(job)), max_jobs=1)
        self.assertEqual(states(job), ["ready"])

    def test_exit_of_a_job_that_handles_sigterm_is_retried(self):
        self.addCleanup(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))

        def handler(job):
            signal.signal(signal.SIGTERM, lambda *args: sys.exit(0))
            signal.raise_signal(signal.SIGTERM)

        job = Queue().enqueue(1)
        work(handler, max_jobs=1)
        self.assertEqual(states(job), ["ready"])
