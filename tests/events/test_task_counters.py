"""How workers count each task, also when the database refuses or loses the counts."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db import OperationalError, connection, connections
from django.test import TestCase, TransactionTestCase, override_settings, skipUnlessDBFeature, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Queue, Reject, Snooze
from django_nobroker.events import counters, task_counters
from django_nobroker.models import TaskInterval, TaskTotal, Total, WorkerProcess
from django_nobroker.reports.statistics import periods, task_stats
from tests.support.commands import nobroker
from tests.support.elsewhere import Elsewhere
from tests.support.reports import count_attempts, scrape
from tests.support.rows import expire
from tests.support.work import Quiet, states, work
from tests.support.workbench import Bench

TAGS = ["driver", "inserts", "locks", "writes"]
NAME = f"{__name__}.handle"
with_handler = override_settings(NOBROKER={"HANDLER": NAME})


def handle(job):
    pass


def finish(bench, *errors, queue="default"):
    for error in errors:
        Queue(queue).enqueue(1)
        bench.finish(*bench.claimer.claim(), error=error, seconds=2.0)
    return bench


def write(bench):
    return bench.counters.write("default", "bench")


def refused():
    """Refuse the intervals, after the totals have been written."""
    return mock.patch.object(task_counters, "_add_intervals", side_effect=OperationalError("no"))


class Counted(Quiet):
    def assertCounted(self, done, failed=0, dead=0, name=NAME):
        both = (periods.HOUR, periods.DAY)
        found = [task_stats.report("default", one).tasks[name].current for one in both]
        for counts in (*found, TaskTotal.objects.get(name=name)):
            self.assertEqual((counts.done, counts.failed, counts.dead), (done, failed, dead))


@with_handler
class CountingTests(Counted, TestCase):
    def test_batches_add_up(self):
        for _ in range(2):
            write(finish(Bench(), None, Snooze(600), Reject("no")))
        self.assertCounted(2, 2, 2)
        self.assertEqual(scrape()[f'nobroker_task_run_seconds_total{{task="{NAME}"}}'], 12)

    def test_suspended_run_adds_only_to_the_total_time(self):
        write(finish(Bench(), Snooze(600)))
        self.assertCounted(0)
        counts = task_stats.report("default", periods.HOUR).tasks[NAME].current
        self.assertEqual((counts.run_seconds, counts.run_time(50)), (2, None))

    @override_settings(NOBROKER={})
    def test_job_without_task_or_handler_setting_counts_only_for_its_queue(self):
        write(finish(Bench(), None))
        self.assertEqual((Total.objects.get().done, TaskTotal.objects.count()), (1, 0))

    def test_recovered_lease_is_a_failure(self):
        Queue().enqueue(1)
        expire(Queue().lease_one())
        nobroker("recover")
        self.assertCounted(0, 1)

    def test_idle_worker_sends_nothing(self):
        write(bench := finish(Bench(), None))
        with self.assertNumQueries(0):
            write(bench)

    def test_more_tasks_take_no_more_statements(self):
        def statements(*names):
            with CaptureQueriesContext(connection) as queries:
                count_attempts(*names, done=[1])
            return len(queries)

        self.assertEqual(statements("a"), statements(*"bcdefghijk"))

    @mock.patch.object(TaskTotal, "MOST", 2)
    def test_later_tasks_are_summed_as_others(self):
        for names in ("z", "abc", "zad"):
            count_attempts(*names, done=[1])
        for name, count in {"z": 2, "a": 2, "(others)": 3}.items():
            self.assertCounted(count, name=name)
        self.assertEqual(TaskTotal.objects.count(), 3)

    def test_old_intervals_are_deleted_but_totals_stay(self):
        now = datetime.now(UTC)
        count_attempts("a", done=[1], at=now - timedelta(days=13))
        count_attempts("b", done=[1], at=now - timedelta(days=15))
        count_attempts("c", done=[1], at=now - timedelta(hours=5))
        a, c = map(TaskTotal.id_of, "ac")
        kept = TaskInterval.objects.values_list("task", "minutes")
        self.assertCountEqual(kept, [(a, 60), (c, 1), (c, 60)])
        self.assertEqual(TaskTotal.objects.get(name="b").done, 1)

    def test_name_is_escaped_in_metrics(self):
        count_attempts('a"\\\nb', failed=1)
        self.assertEqual(scrape()[r'nobroker_task_attempts_failed_total{task="a\"\\\nb"}'], 1)

    def test_refused_counts_are_logged_once_and_written_later(self):
        bench = Bench()
        with refused(), self.assertLogs("django_nobroker", "WARNING") as logs:
            for _ in range(3):
                self.assertTrue(write(finish(bench, None)))
        self.assertEqual((len(logs.output), Total.objects.get().done), (1, 3))
        write(bench)
        self.assertCounted(3)
        self.assertEqual(Total.objects.get().done, 3)

    @mock.patch.object(counters, "MOST_REFUSED", 2)
    @override_settings(NOBROKER={"QUEUES": {one: {"HANDLER": f"app.{one}"} for one in "abc"}})
    def test_refused_counts_use_bounded_memory(self):
        bench = Bench(queues=list("abc"))
        for queue in "abc":
            bench.lanes.expire()
            with refused():
                write(finish(bench, None, queue=queue))
        write(bench)
        self.assertEqual((Total.objects.count(), TaskTotal.objects.count()), (3, 2))


@with_handler
class FaultTests(Counted, TransactionTestCase):
    def lose_connection(self, bench, *, commits):
        end = connection._commit if commits else connection._rollback

        def unanswered():
            end()
            raise OperationalError("server closed the connection unexpectedly")

        WorkerProcess.objects.get_or_create(identity="bench", queues="*")
        with (
            mock.patch.object(connection, "_commit", unanswered),
            self.assertRaises(OperationalError),
        ):
            write(bench)

    def test_unanswered_commit_counts_once(self):
        bench = Bench()
        for commits in (True, False):
            self.lose_connection(finish(bench, None), commits=commits)
            write(bench)
            with refused():
                self.lose_connection(finish(bench, None), commits=commits)
            write(bench)
        self.assertCounted(4)
        self.assertEqual(Total.objects.get().done, 4)

    @skipUnlessDBFeature("has_select_for_update")
    def test_workers_of_different_queues_lose_no_count(self):
        now = datetime.now(UTC)

        def count():
            for _ in range(10):
                count_attempts(NAME, done=[1], at=now)

        count()
        for thread in [Elsewhere(count) for _ in range(3)]:
            thread.answer()
        self.assertCounted(40)

    @tag("dialect")
    @skipUnlessDBFeature("has_select_for_update")
    def test_worker_settles_and_signs_off_while_the_counters_are_locked(self):
        count_attempts(NAME, done=[1])
        other = connections.create_connection("default")
        self.addCleanup(other.close)
        other.set_autocommit(False)
        with other.cursor() as cursor:
            cursor.execute("UPDATE nobroker_task_total SET done = done + 1")
        job = Queue().enqueue(1)
        with mock.patch("django_nobroker.worker.shutdown.THREAD_GRACE", 60):
            work()
        self.assertEqual((states(job), Total.objects.get().done), (["done"], 1))
        self.assertFalse(WorkerProcess.objects.exists())
