"""Signals for what becomes of jobs: after the commit, each once, and none that harms a job."""

import threading
from unittest import mock

from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue, Reject, Snooze, signals
from django_nobroker.exceptions import LeaseLost
from django_nobroker.worker import dispatcher
from tests.support.hooks import heard
from tests.support.rows import HOUR, LATE_RETRIES, expire, seen_expired
from tests.support.work import DEADLINE, Quiet, states, work


def fail(job):
    """End as the payload says."""
    if job.payload != "good":
        raise {"bad": ValueError("bad"), "worst": Reject("no"), "later": Snooze(HOUR)}[job.payload]


class WorkerMixin(Quiet):
    @tag("lengthy")
    @override_settings(NOBROKER=LATE_RETRIES)
    def test_each_outcome_sends_its_signal(self):
        Queue().enqueue_many(["good", "later", "bad", "worst"])
        with heard() as found:
            work(fail)
        names = sorted((payload, name) for name, payload, _ in found)
        self.assertEqual(
            names,
            [
                ("bad", "job_failed"),
                ("good", "job_done"),
                ("worst", "job_dead"),
                ("worst", "job_failed"),
            ],
        )
        errors = {payload: type(error) for name, payload, error in found if name == "job_failed"}
        self.assertEqual(errors, {"bad": ValueError, "worst": Reject})

    def test_job_cancelled_while_running_sends_lease_lost(self):
        Queue().enqueue("x")
        with heard() as found:
            work(lambda job: Queue().cancel(id=job.id))
        self.assertEqual([name for name, *_ in found], ["lease_lost"])

    def test_receiver_error_does_not_affect_the_job(self):
        def break_down(**kwargs):
            raise SystemExit(3) if kwargs["job"].payload else ValueError

        signals.job_done.connect(break_down)
        self.addCleanup(signals.job_done.disconnect, break_down)
        Queue().enqueue_many([0, 1, 2])
        with self.assertLogs("django.dispatch", "ERROR"):
            self.assertEqual(work(lambda job: None).succeeded, 3)


class InlineTests(WorkerMixin, TestCase):
    def test_expired_last_attempt_sends_failed_and_dead(self):
        Queue().enqueue("x", max_attempts=1)
        job = Queue().lease_one()
        expire(job)
        seen_expired(job, seconds=60)
        with heard() as found:
            work(fail)
        self.assertEqual([name for name, *_ in found], ["job_failed", "job_dead"])
        self.assertIsInstance(found[0][2], LeaseLost)


@tag("exhaustive")
class ThreadedTests(WorkerMixin, TransactionTestCase):
    def test_signal_is_sent_after_the_commit(self):
        seen = []

        def look(job, **kwargs):
            job.refresh_from_db()
            seen.append(job.state)

        signals.job_done.connect(look)
        self.addCleanup(signals.job_done.disconnect, look)
        Queue().enqueue(1)
        work(lambda job: None)
        self.assertEqual(seen, ["done"])

    @tag("exhaustive")
    def test_hung_receiver_is_logged(self):
        free = threading.Event()
        self.addCleanup(free.set)

        def hang(**kwargs):
            free.wait(DEADLINE)

        signals.job_done.connect(hang)
        self.addCleanup(signals.job_done.disconnect, hang)
        Queue().enqueue_many(range(30))
        with (
            mock.patch.multiple(dispatcher, BEHIND=1, STUCK_AFTER=0.2),
            self.assertLogs("django_nobroker", "WARNING") as log,
        ):
            self.assertEqual(work(lambda job: None).succeeded, 30)
        self.assertIn("A receiver of job_done is stuck", log.output[0])
        self.assertNotIn("EMAIL_TIMEOUT", log.output[0])


class EnqueuedTests(Quiet, TransactionTestCase):
    def test_job_enqueued_is_sent_once_per_new_job_after_the_commit(self):
        with heard("job_enqueued") as found:
            with transaction.atomic():
                Queue().enqueue("a", job_id="a")
                Queue().enqueue_many(["b", "c"])
                self.assertEqual(found, [])
            Queue().enqueue("again", job_id="a")
        self.assertEqual([payload for _, payload, _ in found], ["a", "b", "c"])

    def test_job_enqueued_is_not_sent_after_a_rollback(self):
        with heard("job_enqueued") as found, transaction.atomic():
            Queue().enqueue(1)
            transaction.set_rollback(True)
        self.assertEqual(found, [])

    def test_receiver_error_does_not_reach_the_caller(self):
        def break_down(**kwargs):
            raise ValueError

        signals.job_enqueued.connect(break_down)
        self.addCleanup(signals.job_enqueued.disconnect, break_down)
        with self.assertLogs("django.dispatch", "ERROR"):
            job = Queue().enqueue(1)
        self.assertEqual(states(job), ["ready"])

    def test_no_commit_hook_is_added_without_receivers(self):
        with transaction.atomic(), mock.patch("django_nobroker.transitions.enqueue.announce"):
            Queue().enqueue(1)
            self.assertEqual(connection.run_on_commit, [])
