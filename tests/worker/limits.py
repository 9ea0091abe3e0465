"""Lets a handler choose the moment at which its time limit is reached."""

import time

from django.test import TransactionTestCase, override_settings

from django_nobroker import Queue
from tests.support.rows import HOUR
from tests.support.work import Quiet, eventually, fresh, run, worker


def claim_of(job):
    return job.checkpoints._claimed


def reach_limit(job, after=0.0):
    """Make the limit of an hour end in this many seconds."""
    claim_of(job).since = time.monotonic() - HOUR + after


def pass_limit(job):
    """Return once the worker has reacted to the limit, without sending a query."""
    reach_limit(job)
    claimed = claim_of(job)
    # The lock is released once the interruption is set up. Don't take it: the interruption could
    # arrive while this thread holds it.
    eventually(lambda: claimed.aborted_by is not None and not claimed._lock.locked())


@override_settings(NOBROKER={"TIMEOUT": HOUR, "MAX_ATTEMPTS": 1})
class LimitCase(Quiet, TransactionTestCase):
    """With one slot jobs run on the main thread, and with two on another."""

    concurrency = 1

    def attempt(self, handler, *, replaced=False):
        """Run one job, and return it as it has ended."""
        job, working = Queue().enqueue(1), worker(handler, concurrency=self.concurrency)
        run(working)
        self.assertIs(working.limit_was_ignored, replaced)
        return fresh(job)

    def assert_times_out(self, handler, **options):
        job = self.attempt(handler, **options)
        self.assertEqual((job.state, job.error_class.split(".")[-1]), ("dead", "JobTimeout"))
        return job
