"""What becomes of a job by the way its handler ends: inline and on threads, plain and async."""

from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import BackoffPolicy, Queue, Reject, Retry, Snooze, policy
from django_nobroker.models import Attempt, Job
from tests.support.rows import LATE_RETRIES, bring_forward
from tests.support.work import Quiet, fresh, states, work


def raising(error, **chosen):
    """Return a handler that raises."""

    def handler(job):
        raise error

    return policy(**chosen)(handler)


def raising_async(error, **chosen):
    """Return an async handler that raises."""

    async def handler(job):
        raise error

    return policy(**chosen)(handler)


class Outcomes(Quiet):
    """The cases. `raising` makes a handler of the kind under test."""

    raising = staticmethod(raising)

    def setUp(self):
        super().setUp()
        self.enterContext(override_settings(NOBROKER=LATE_RETRIES))
        self.queue = Queue(max_attempts=3)
        self.job = self.queue.enqueue({"to": 1})
        # On MySQL it is not known from enqueue(), but read when it is first asked for.
        self.due_at = self.job.available_at

    def test_failed_job_is_retried_later(self):
        stats = work(self.raising(ValueError("no luck")))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), ("ready", 1))
        self.assertGreater(job.available_at, self.due_at)
        self.assertEqual(
            (job.error_class, job.last_error), ("builtins.ValueError", "ValueError: no luck")
        )
        self.assertEqual((job.leased_by, job.leased_at, job.lease_expires_at), ("", None, None))
        self.assertEqual(tuple(stats), (1, 0, 1, 0, 0))

    @tag("lengthy")
    def test_each_failure_is_an_attempt_and_the_last_is_dead(self):
        for _ in range(3):
            bring_forward(self.job)
            stats = work(self.raising(ValueError("no luck")))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), ("dead", 3))
        self.assertEqual((stats.failed, stats.dead), (1, 1))
        self.assertIsNotNone(job.finished_at)
        self.assertEqual([letter.pk for letter in self.queue.dlq()], [job.pk])
        attempts = list(job.failed_attempts.order_by("number"))
        self.assertEqual([attempt.number for attempt in attempts], [1, 2, 3])
        for attempt in attempts:
            self.assertEqual(attempt.message, "ValueError: no luck")
            self.assertIn("in handler", attempt.traceback)
            self.assertTrue(attempt.worker)
            self.assertLessEqual(attempt.started_at, attempt.ended_at)

    @tag("lengthy")
    def test_requeued_job_gets_all_its_attempts_back(self):
        work(self.raising(Reject("not today")))
        self.assertEqual(self.queue.requeue_dead(), 1)
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), ("ready", 0))
        work(print_nothing)
        self.assertEqual(states(self.job), ["done"])
        self.assertEqual(Attempt.objects.count(), 1)

    def test_reject_is_dead_at_once(self):
        stats = work(self.raising(Reject("no such user")))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), ("dead", 1))
        self.assertIn("no such user", job.last_error)
        self.assertEqual((stats.failed, stats.dead), (1, 1))

    def test_snooze_gives_the_attempt_back(self):
        stats = work(self.raising(Snooze(3600)))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts, job.snoozes), ("ready", 0, 1))
        self.assertEqual(self.queue.stats().delayed, 1)
        self.assertEqual((stats.failed, stats.dead, Attempt.objects.count()), (0, 0, 0))

    def test_snooze_until_a_past_time_is_due_at_once(self):
        work(self.raising(Snooze(-0.3), retry_on=OSError), max_jobs=1)
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts, job.snoozes), ("ready", 0, 1))
        self.assertTrue(Job.objects.due().exists())

    @tag("lengthy")
    def test_snoozing_never_kills_a_job(self):
        for _ in range(5):
            bring_forward(self.job)
            work(self.raising(Snooze(3600)))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts, job.snoozes), ("ready", 0, 5))

    @tag("lengthy")
    def test_retry_sets_its_own_delay(self):
        work(self.raising(Retry("rate limit", delay=7200)))
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), ("ready", 1))
        self.assertGreater((job.available_at - self.due_at).total_seconds(), 7100)
        self.assertIn("rate limit", job.last_error)

    @tag("lengthy")
    def test_immediate_retries_use_up_the_attempts(self):
        stats = work(self.raising(Retry(delay=0)))
        self.assertEqual((fresh(self.job).state, fresh(self.job).attempts), ("dead", 3))
        self.assertEqual((stats.leased, stats.failed, stats.dead), (3, 3, 1))

    def test_error_listed_in_dead_on_kills_the_job(self):
        work(self.raising(KeyError("x"), dead_on=LookupError))
        self.assertEqual(states(self.job), ["dead"])

    @tag("lengthy")
    def test_error_outside_retry_on_kills_the_job(self):
        work(self.raising(KeyError("x"), retry_on=OSError))
        self.assertEqual(states(self.job), ["dead"])

    @tag("lengthy")
    def test_error_in_retry_on_is_retried(self):
        work(self.raising(ConnectionError("x"), retry_on=OSError))
        self.assertEqual(states(self.job), ["ready"])

    def test_handler_backoff_overrides_queue_backoff(self):
        steady = {"base": 7200, "factor": 1, "jitter": 0, "max_delay": 7200}
        work(self.raising(ValueError(), backoff=steady))
        delay = fresh(self.job).available_at - self.due_at
        self.assertGreater(delay.total_seconds(), 7100)

    @override_settings(
        NOBROKER={
            "QUEUES": {
                "default": {"BACKOFF": {"base": 7200, "factor": 1, "jitter": 0, "max_delay": 7200}}
            }
        }
    )
    def test_queue_backoff_delays_the_retry(self):
        work(self.raising(ValueError()))
        delay = fresh(self.job).available_at - self.due_at
        self.assertGreater(delay.total_seconds(), 7100)

    @tag("lengthy")
    def test_success_clears_the_error_and_keeps_the_history(self):
        work(self.raising(ValueError("no luck")))
        bring_forward(self.job)
        stats = work(print_nothing)
        job = fresh(self.job)
        self.assertEqual((job.state, job.error_class, job.last_error), ("done", "", None))
        self.assertEqual((stats.succeeded, job.failed_attempts.count()), (1, 1))

    @tag("lengthy")
    @override_settings(NOBROKER={**LATE_RETRIES, "KEEP_DONE": 0})
    def test_done_job_and_its_history_are_deleted_with_keep_done_zero(self):
        work(self.raising(ValueError("no luck")))
        bring_forward(self.job)
        work(print_nothing)
        self.assertFalse(Job.objects.exists())
        self.assertFalse(Attempt.objects.exists())


class AsyncOutcomes(Outcomes):
    raising = staticmethod(raising_async)


class OutcomeTests(Outcomes, TestCase):
    pass


class AsyncOutcomeTests(AsyncOutcomes, TestCase):
    pass


class ThreadedOutcomeTests(Outcomes, TransactionTestCase):
    pass


class ThreadedAsyncOutcomeTests(AsyncOutcomes, TransactionTestCase):
    pass


def print_nothing(job):
    pass


class LogTests(TestCase):
    """What error trackers and mail to ADMINS get: errors, with their exception."""

    def test_dead_job_logs_one_error(self):
        def handler(job):
            raise LookupError("no such customer")

        Queue(max_attempts=2, backoff=BackoffPolicy(base=0.0)).enqueue(1)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            work(handler)
            bring_forward(*Job.objects.all())
            work(handler)
        found = [(record.levelname, record.exc_info is not None) for record in logs.records]
        self.assertEqual(found, [("WARNING", True), ("ERROR", True)])
