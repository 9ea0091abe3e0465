"""Shared calls on a worker's threads, while jobs are cancelled and the worker is stopped."""

import threading
from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.db import connection
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Job, JobTimeout
from django_nobroker.models import Attempt
from django_nobroker.worker.claiming.companions import Companions
from django_nobroker.worker.jobs.claimed import Phase
from tests.support import DEADLINE
from tests.support.work import Background, elsewhere, eventually, work, worker
from tests.support.workbench import Bench

from . import tasks
from .tasks import ManyCase, calls, raises

TAGS = ["locks"]


class RunningTests(ManyCase, TransactionTestCase):
    def hold(self):
        """Make calls wait for the event that this returns."""
        may_end = threading.Event()
        self.addCleanup(may_end.set)
        self.does(lambda items: {items[0]: may_end.wait(DEADLINE)})
        return may_end

    def jobs(self, *jobs):
        return Job.objects.filter(pk__in=[job.pk for job in jobs])

    @tag("lengthy")
    def test_each_item_runs_once_on_several_slots(self):
        self.put(tasks.plain, range(95))
        stats = work(concurrency=4)
        self.assertCountEqual([item for call in calls for item in call], range(95))
        self.assertEqual((stats.succeeded, max(self.sizes)), (95, 10))

    @tag("lengthy")
    def test_burst_waits_for_the_wait(self):
        self.put(tasks.waits_briefly, "ab")
        work()
        self.assertEqual(calls, [["a", "b"]])

    def test_call_takes_one_slot(self):
        may_end = self.hold()
        self.put(tasks.plain, range(10))
        with Background(worker(burst=False, concurrency=2, prefetch=0)):
            eventually(lambda: calls)
            tasks.ordinary.enqueue()
            eventually(lambda: ["ordinary"] in calls)
            may_end.set()

    @tag("lengthy")
    @override_settings(NOBROKER={"VISIBILITY_TIMEOUT": 1})
    def test_leases_of_companions_are_renewed(self):
        may_end = self.hold()
        self.put(tasks.plain, "ab")
        with Background(worker()):
            eventually(lambda: calls)
            before = self.rows("lease_expires_at")[1]
            eventually(lambda: self.rows("lease_expires_at")[1] > before)
            may_end.set()

    @tag("lengthy")
    def test_cancelled_jobs_keep_their_keys_and_do_not_stop_the_call(self):
        may_end = self.hold()
        jobs = [self.put(tasks.on_loop.using(ordered=item), item)[0] for item in "abc"]
        with Background(worker(burst=False, concurrency=2)):
            eventually(lambda: calls)
            self.jobs(*jobs[:2]).cancel(terminate=True)
            [after] = self.put(tasks.plain.using(ordered="b"), "d")
            tasks.ordinary.using(ordered="other").enqueue()
            eventually(lambda: ["ordinary"] in calls)
            self.assertTrue(self.jobs(after).get().is_blocked)
            may_end.set()
            eventually(lambda: self.rows("state") == ["cancelled"] * 2 + ["done"] * 3)
        self.assertEqual(calls, [[*"abc"], ["ordinary"], ["d"]])

    @tag("lengthy")
    def test_call_is_stopped_once_all_its_jobs_are_cancelled(self):
        self.put(tasks.sleeps, "ab")
        with Background(worker()) as running:
            eventually(lambda: calls)
            Job.objects.all().cancel(terminate=True)
            running.wait()
        self.assertEqual(self.rows("state"), ["cancelled"] * 2)

    @tag("lengthy")
    def test_time_limit_costs_each_job_an_attempt(self):
        self.put(tasks.sleeps.using(timeout=0.1), "ab")
        work()
        self.assertEqual(self.rows("state", "attempts"), [("ready", 1)] * 2)
        self.assertEqual(Attempt.objects.filter(message__contains="JobTimeout").count(), 2)

    @tag("lengthy")
    def test_calls_are_smaller_after_a_timeout_and_end_after_a_second(self):
        def behave(items):
            raise JobTimeout

        self.does(behave)
        self.put(tasks.large, range(30))
        for sizes in ([30], [3] * 10, [1] * 30):
            calls.clear()
            Job.objects.all().run_now()
            work(max_jobs=30)
            self.assertEqual(self.sizes, sizes)

    @tag("lengthy")
    def test_jobs_of_an_outage_stay_together_on_several_slots(self):
        self.does(raises(OSError()))
        self.put(tasks.plain, range(40))
        work(concurrency=4)
        together = Job.objects.filter(metadata_text__contains='"outage"').count()
        self.assertEqual(together, sum(size - 1 for size in self.sizes))
        self.does(lambda items: None)
        calls.clear()
        Job.objects.all().run_now()
        work(concurrency=4)
        self.assertCountEqual([item for call in calls for item in call], range(40))
        self.assertEqual(self.rows("state", "attempts"), [("done", 2)] * 40)

    @tag("lengthy")
    def test_probe_counts_as_the_start_of_its_call(self):
        self.does(raises(OSError()))
        self.put(tasks.plain, "abc")
        work()
        Job.objects.filter(metadata_text__contains='"outage"').run_now()
        bench = Bench()
        [call] = bench.claimer.claim()
        bench.context.handlers.tasks.assign(call)
        self.assertTrue(bench.claimed_jobs.call_for(call).is_probe)
        self.assertIsNot(call.phase, Phase.WAITING)
        [probe] = bench.claimed_jobs.withdraw()
        self.assertEqual((len(probe.carried), bench.claimed_jobs.unfinished), (2, 0))

    @tag("lengthy")
    def test_probe_has_a_session_of_its_own(self):
        def behave(items):
            with connection.cursor() as cursor:
                cursor.execute("CREATE TEMPORARY TABLE staging (n int)")
            if items[1:]:
                raise OSError

        self.does(behave)
        self.put(tasks.plain, "ab")
        with mock.patch.dict(connection.settings_dict, CONN_MAX_AGE=600):
            work()
        self.assertEqual(self.rows("state"), ["done", "ready"])

    @tag("lengthy")
    def test_stop_during_a_probe_releases_the_rest(self):
        self.does(raises(OSError()))
        jobs = self.put(tasks.plain, "abcd")
        work()
        may_end = self.hold()
        calls.clear()
        self.jobs(*jobs[1:]).run_now()
        with Background(worker(burst=False)) as running:
            eventually(lambda: calls)
            running.worker.stop()
            may_end.set()
        self.assertEqual(self.rows("state", "attempts"), [("ready", 1)] * 3 + [("done", 2)])

    @tag("dialect", "lengthy")
    def test_time_limit_interrupts_a_sync_function(self):
        def query(items):
            try:
                eventually(Group.objects.exists)
            except JobTimeout:
                interrupted.append(items)
                raise

        def generate(items):
            yield items[0], query(items)

        for behave, items in ((query, "a"), (query, "ab"), (generate, "ab")):
            with self.subTest(behave.__name__, items=items):
                interrupted = []
                self.does(behave)
                self.put(tasks.plain.using(timeout=0.5), items)
                work(concurrency=2)
                self.assertEqual(interrupted, [[*items]])

    def test_slow_search_for_companions_does_not_release_the_call(self):
        def search(companions, *args):
            jobs = companions._context.claimed_jobs
            for claimed in jobs.new:
                claimed.since -= 60
            # As the watcher does meanwhile.
            released.append(jobs.longest_wait() >= 60)
            return real(companions, *args)

        real, released = Companions._search, []
        self.put(tasks.plain, "ab")
        with mock.patch.object(Companions, "_search", search):
            stats = work()
        self.assertEqual(({*released}, calls, stats.leased), ({False}, [["a", "b"]], 2))

    def test_forced_stop_costs_no_job_an_attempt(self):
        self.put(tasks.sleeps, "ab")
        with Background(worker(shutdown_timeout=0)):
            eventually(lambda: calls)
        self.assertEqual(self.rows("state", "attempts"), [("ready", 0)] * 2)

    @skipIf(connection.vendor == "sqlite", "the call has the write lock")
    def test_atomic_call_is_repeated_without_a_cancelled_job(self):
        def behave(items):
            if len(items) == 3:
                with elsewhere():
                    self.jobs(jobs[0]).cancel()

        self.does(behave)
        jobs = self.put(tasks.atomic, "abc")
        work()
        self.assertEqual((calls, self.written()), ([[*"abc"], [*"bc"]], [*"bc"]))
        self.assertEqual(self.rows("state", "attempts")[1:], [("done", 1)] * 2)
