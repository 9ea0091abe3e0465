"""`prefetch` chooses how much a worker claims ahead, and how soon it saves outcomes."""

from unittest import mock, skipUnless

from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Job, Limit, Queue, task, transitions
from django_nobroker.tasks import SUPPORTED
from django_nobroker.worker.jobs import prefetching
from django_nobroker.worker.jobs.completion import Completion
from django_nobroker.worker.queues import paused
from tests.gates.base import admit
from tests.support.work import DEADLINE, Quiet, work
from tests.support.workbench import Bench, end_attempt

TAGS = ["locks"]


def bench_with_backlog(prefetch, count=100, **options):
    """Return a worker that has learned that its jobs take 10 ms, and the jobs of its next claim."""
    Queue().enqueue_many(range(count), **options)
    admit()
    bench = Bench(prefetch=prefetch)
    bench.prefetch.ran(0.01)
    bench.prefetch.claimed(1000)
    return bench, bench.claimer.claim()


class ClaimTests(TestCase):
    def test_claim_holds_that_many_seconds_of_work(self):
        for prefetch, ahead in ((None, 10), (0, 0), (0.05, 5), (0.1, 10), (0.5, 50)):
            with self.subTest(prefetch):
                self.assertEqual(len(bench_with_backlog(prefetch)[1]), 1 + ahead)

    def test_slot_stays_taken_until_the_outcome_is_saved_with_0(self):
        bench, [claimed] = bench_with_backlog(0)
        end_attempt(bench.claimed_jobs, claimed)
        self.assertEqual((bench.claimer.claim(), bench.wakes), ([], 0))
        self.assertTrue(bench.claimed_jobs.is_full())
        bench.settle([(claimed, None, 0.01)])
        self.assertEqual(bench.wakes, 1)
        self.assertEqual(len(bench.claimer.claim()), 1)

    def test_default_applies_for_a_while_after_a_gated_job(self):
        with mock.patch.object(prefetching, "AFTER_GATED", DEADLINE):
            bench, [claimed] = bench_with_backlog(0.5, 1, limit=Limit(1, key="erp"))
        self.assertEqual(bench.claimed_jobs.prefetch_rules.ahead, 0.1)
        with mock.patch.object(prefetching, "AFTER_GATED", 0.0):
            bench.claimed_jobs.prefetch_rules.note_claimed([claimed])
        self.assertEqual(bench.claimed_jobs.prefetch_rules.ahead, 0.5)

    @mock.patch.object(prefetching, "AFTER_GATED", DEADLINE)
    def test_one_gated_job_in_a_claim_is_enough(self):
        bench, (first, second, *_) = bench_with_backlog(0.5)
        rules = bench.claimed_jobs.prefetch_rules
        self.assertEqual(rules.ahead, 0.5)
        second.job.gated = True
        rules.note_claimed([first, second])
        self.assertEqual(rules.ahead, 0.1)

    def test_last_attempt_is_not_prefetched(self):
        self.assertEqual(len(bench_with_backlog(0.5, max_attempts=1)[1]), 1)

    def overdue(self, prefetch, *, waited, is_stalled):
        """Return whether prefetched jobs go back after they have waited that long."""
        bench, claimed = bench_with_backlog(prefetch)
        claimed[0].begin()
        jobs = bench.claimed_jobs
        jobs.longest_wait = lambda: waited
        jobs.is_stalled = lambda seconds: is_stalled
        return bool(jobs.withdraw_overdue())

    def test_prefetched_jobs_go_back_behind_a_slow_job_as_soon_as_by_default(self):
        for prefetch in (None, 0.5):
            self.assertTrue(self.overdue(prefetch, waited=0.21, is_stalled=True))

    def test_prefetched_jobs_wait_longer_while_jobs_finish(self):
        self.assertTrue(self.overdue(None, waited=0.21, is_stalled=False))
        self.assertFalse(self.overdue(0.5, waited=0.6, is_stalled=False))
        self.assertTrue(self.overdue(0.5, waited=0.71, is_stalled=False))

    def test_pauses_are_read_sooner_by_as_much_as_is_prefetched_more(self):
        bench, _ = bench_with_backlog(0.5)
        lanes = bench.lanes.due(must_scan=True)
        Queue().pause()
        with mock.patch.object(paused, "monotonic", lambda: bench.context.paused.read_at + 0.11):
            self.assertEqual((len(lanes), bench.context.paused.leave_out(lanes)), (1, []))


class SaveTests(TestCase):
    def interval(self, prefetch=0.5, *, count=100, error=None, seconds=0.01, change=None, **given):
        """Return the seconds after a commit for which the first job's outcome may wait."""
        Job.objects.all().cancel(terminate=True)
        bench, (claimed, *_) = bench_with_backlog(prefetch, count, **given)
        if change:
            change(claimed)
        end_attempt(bench.claimed_jobs, claimed)
        return bench.completer._due_at([Completion(claimed, error, seconds)])

    @tag("lengthy")
    def test_success_in_a_backlog_waits_for_half_the_prefetch(self):
        self.assertEqual(self.interval(0.5), 0.25)
        self.assertEqual(self.interval(0.2), 0.1)
        self.assertEqual(self.interval(max_attempts=2), 0.25)

    def test_interval_counts_from_the_last_commit(self):
        bench, (first, second, *_) = bench_with_backlog(0.5)
        completer = bench.completer
        with (
            mock.patch("django_nobroker.worker.settling.completer.monotonic", return_value=100.0),
            mock.patch("django_nobroker.worker.settling.completer.WorkerConnection"),
            mock.patch.object(completer, "settle"),
        ):
            completer.put(Completion(first, None, 0.01))
            completer.stop()
            completer.run()
        self.assertEqual(completer._due_at([Completion(second, None, 0.01)]), 100.25)

    @tag("lengthy")
    def test_nothing_waits_longer_up_to_the_default(self):
        for prefetch in (None, 0, 0.05, 0.1):
            self.assertEqual(self.interval(prefetch), 0, prefetch)

    def test_nothing_waits_longer_without_prefetched_jobs(self):
        self.assertEqual(self.interval(count=2), 0)

    def test_one_urgent_outcome_is_enough_for_its_group(self):
        bench, (first, second, *_) = bench_with_backlog(0.5)
        group = [Completion(first, None, 0.01), Completion(second, None, 0.01)]
        self.assertEqual(bench.completer._due_at(group), 0.25)
        group[1] = Completion(second, OSError(), 0.01)
        self.assertEqual(bench.completer._due_at(group), 0)

    @tag("lengthy")
    def test_urgent_outcomes_do_not_wait_longer(self):
        large = "x" * (prefetching.LARGE_RESULT + 1)
        cases = {
            "failure": {"error": OSError()},
            "release": {"seconds": None},
            "last attempt": {"change": lambda one: setattr(one.job, "max_attempts", 1)},
            "follow-up": {"change": lambda one: setattr(one.job, "follow_up", list)},
            "large result": {"change": lambda one: setattr(one, "result", large)},
            "gated": {"limit": Limit(50, key="erp")},
        }
        for name, case in cases.items():
            with self.subTest(name):
                self.assertEqual(self.interval(**case), 0)


runs = []

if SUPPORTED:

    @task
    def echo(value):
        runs.append(value)
        return value

    @task
    def count_leased():
        runs.append(Job.objects.filter(state="leased").count())


@override_settings(NOBROKER={"BACKOFF": {"base": 0}})
class WorkerTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.addCleanup(runs.clear)

    @tag("lengthy")
    def test_jobs_with_two_attempts_get_both(self):
        def handler(job):
            runs.append((job.id, job.attempts))
            if job.attempts == 1:
                raise OSError("down")

        for prefetch in (0, 0.5):
            with self.subTest(prefetch):
                runs.clear()
                jobs = Queue().enqueue_many(range(20), max_attempts=2)
                work(handler, prefetch=prefetch)
                self.assertCountEqual(runs, [(job.id, n) for job in jobs for n in (1, 2)])
        self.assertEqual(Job.objects.filter(state="done").count(), 40)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_large_payloads_and_results_are_whole(self):
        for prefetch in (0, 0.5):
            with self.subTest(prefetch):
                values = [str(n) * (100_000 if n % 4 == 0 else 1) for n in range(12)]
                results = echo.enqueue_many(([value], {}) for value in values)
                work(prefetch=prefetch)
                for result in results:
                    result.refresh()
                self.assertEqual([result.return_value for result in results], values)

    @tag("lengthy")
    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_paused_task_waits_until_it_is_resumed(self):
        for prefetch in (0, 0.5):
            with self.subTest(prefetch):
                runs.clear()
                echo.enqueue_many(([n], {}) for n in range(20))
                transitions.pause_task("default", echo)
                work(prefetch=prefetch)
                self.assertEqual(runs, [])
                transitions.resume_task("default", echo)
                work(prefetch=prefetch)
                self.assertCountEqual(runs, range(20))

    @tag("lengthy")
    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_throttled_task_has_one_job_at_a_time(self):
        transitions.throttle_task("default", count_leased, 1)
        for prefetch in (0, 0.5):
            with self.subTest(prefetch):
                runs.clear()
                count_leased.enqueue_many([([], {})] * 6)
                work(prefetch=prefetch, concurrency=3)
                self.assertEqual(runs, [1] * 6)
