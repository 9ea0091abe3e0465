"""What measuring processes do, done here: rows of every kind, the bare way, and the figures."""

from unittest import mock

from django.db import connection
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_nobroker.management.bench import measurements, workload
from django_nobroker.management.bench.bare import bare
from django_nobroker.management.bench.errors import MeasurementFailed
from django_nobroker.models import Job, State
from django_nobroker.tasks import SUPPORTED


class Here:
    """A scene in the test's own database."""

    alias = "default"
    connection = connection


class FillingTests(TestCase):
    def test_workload_adds_the_requested_number_of_jobs(self):
        for count in (1, 999, 1000, 2001):
            with self.subTest(count=count):
                Job.objects.all().delete()
                workload.add(connection, "plain", count)
                self.assertEqual(Job.objects.count(), count)

    def test_workload_spans_several_statements(self):
        with mock.patch.object(workload, "AT_ONCE", 1000), self.assertNumQueries(3):
            workload.add(connection, "plain", 2500)
        self.assertEqual(Job.objects.count(), 2500)

    def test_each_kind_has_the_right_state(self):
        for kind in workload.KINDS:
            workload.add(connection, kind, 2)
        now = timezone.now()
        count = Job.objects.filter
        self.assertEqual(count(state="done").count(), 2)
        self.assertEqual(count(state="dead").count(), 2)
        self.assertEqual(count(state="ready", available_at__gt=now, priority=10).count(), 2)
        self.assertEqual(Job.objects.due().filter(priority=-10).count(), 2)
        self.assertEqual(Job.objects.due().filter(priority=0, task="").count(), 4)
        self.assertEqual(Job.objects.due().exclude(task="").count(), 2)


class BareTests(TransactionTestCase):
    def setUp(self):
        self.limit = bare(connection, workload.QUEUE)

    def test_bare_sql_enqueues_claims_and_finishes_a_job(self):
        self.assertIsNone(self.limit.look())
        self.limit.insert('{"to": 1}')
        self.limit.insert_many(["2", "3"])
        pk, payload = self.limit.look()
        self.assertEqual(payload, '{"to": 1}')
        ids = self.limit.claim(2)
        self.assertIn(pk, ids)
        leased = Job.objects.get(pk=pk)
        self.assertEqual((leased.state, leased.attempts, leased.fence), ("leased", 1, 1))
        self.limit.ack(ids)
        self.assertEqual(Job.objects.get(pk=pk).state, State.DONE)
        self.assertEqual(len(self.limit.claim(5)), 1)
        self.assertEqual(self.limit.claim(5), [])

    def test_bare_claim_takes_only_measured_jobs(self):
        for kind in ("future", "done", "dead", "beneath"):
            workload.add(connection, kind, 3)
        self.assertEqual(self.limit.claim(10), [])

    def test_a_snapshot_does_not_see_what_comes_later(self):
        other = connection.copy()
        self.addCleanup(other.close)
        held = bare(other, workload.QUEUE)
        held.hold_snapshot()
        self.limit.insert("1")
        self.assertIsNone(held.look())
        self.assertIsNotNone(self.limit.look())


def drop(table):
    with connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {table}")


class EffectsTests(TransactionTestCase):
    def setUp(self):
        self.addCleanup(drop, workload.TABLE)

    def test_runs_jobs_and_repeats_are_counted(self):
        workload.create_run_table(connection)
        self.assertEqual(workload.count_runs(connection), (0, 0, 0))
        for job in (1, 2, 2, 3, 3, 3):
            workload.record_run(connection, job)
        self.assertEqual(workload.count_runs(connection), (6, 3, 2))


class DrainTests(TransactionTestCase):
    """Few jobs: that the figures are of what was done, not how good they are."""

    def test_drain_works_with_every_handler(self):
        for handler in ("plain", "atomic"):
            with self.subTest(handler=handler):
                Job.objects.all().delete()
                found = measurements.drain(Here(), part="mine", jobs=5, handler=handler)["mine"]
                self.assertEqual(found["jobs"], 5)
                self.assertAlmostEqual(found["rate"], 5 / found["seconds"], delta=found["rate"] / 5)

    def test_drain_leaves_other_jobs_alone(self):
        measurements.drain(Here(), part="mine", jobs=5, beside="beneath", rows=7, snapshot=True)
        self.assertEqual(Job.objects.filter(state=State.DONE).count(), 5)
        self.assertEqual(Job.objects.filter(state=State.READY).count(), 7)

    def test_bare_drain_finishes_all_jobs_in_batches_of_1000(self):
        with CaptureQueriesContext(connection) as sent:
            self.assertEqual(measurements.drain_bare(Here(), jobs=2005)["bare"]["jobs"], 2005)
        self.assertEqual(Job.objects.filter(state=State.DONE).count(), 2005)
        claims, acks = (
            sum(f"SET state = '{state}'" in query["sql"] for query in sent)
            for state in ("leased", "done")
        )
        # Only MySQL finds that nothing is left without an UPDATE.
        self.assertEqual(claims, 3 if connection.vendor == "mysql" else 4)
        self.assertEqual(acks, 3 if connection.vendor == "sqlite" else 0)

    def test_memory_is_measured_twice(self):
        found = measurements.memory(Here(), jobs=20)
        self.assertEqual((found["tenth"]["jobs"], found["end"]["jobs"]), (2, 20))
        self.assertGreater(found["tenth"]["mib"], 1)
        self.assertGreater(found["end"]["mib"], 1)

    def test_unfinished_jobs_fail_the_measurement(self):
        workload.add(connection, "plain", 2)
        measurements.work(2, workload.nothing)
        with self.assertRaisesMessage(MeasurementFailed, "Only 2 of 3 jobs finished."):
            measurements.timed(Here(), 3)


class EnqueueTests(TransactionTestCase):
    def test_each_way_writes_the_same_number_of_jobs(self):
        tasks = {"task"} if SUPPORTED else set()
        for measure, given, each, ways in (
            (measurements.enqueue, {"jobs": 20}, 20 + 1, {"ours", "bare"} | tasks),
            (measurements.enqueue_many, {"jobs": 40, "batch": 2}, 40 + 2, {"ours", "bare"}),
        ):
            Job.objects.all().delete()
            found = measure(Here(), **given)
            self.assertEqual(found.keys(), ways)
            self.assertEqual({way["jobs"] for way in found.values()}, {given["jobs"]})
            self.assertEqual(Job.objects.count(), len(ways) * each)


class PercentileTests(SimpleTestCase):
    def test_percentile_uses_the_nearest_rank(self):
        values = [float(value) for value in range(20, 0, -1)]
        self.assertEqual(measurements.percentile(values, 0.50), 10)
        self.assertEqual(measurements.percentile(values, 0.95), 19)
        self.assertEqual(measurements.percentile([3.0], 0.95), 3)
