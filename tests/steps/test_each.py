"""job.each() processes every row once, wherever the job is interrupted."""

from contextlib import suppress
from datetime import timedelta
from unittest import mock

from django.db import IntegrityError, transaction
from django.db.models import Count, F
from django.test import TestCase, override_settings, skipUnlessDBFeature, tag
from django.utils import timezone

from django_nobroker import Queue, Retry, policy
from django_nobroker.exceptions import LeaseLost
from django_nobroker.models import Step
from django_nobroker.steps.keyset import Keyset
from django_nobroker.testing import run_due, run_interrupted
from tests.support.work import Quiet, fresh, work

from .tables import ChildRow, CompositeRow, Detail, Row, Tables, UUIDRow, counts, increment


def looping(queryset, body=increment, size=3):
    def handler(job):
        with job.each(queryset, size) as rows:
            for row in rows:
                body(row)

    return handler


class EachTestCase(Quiet, Tables, TestCase):
    def run_job(self, handler, state="done", run=run_interrupted, **options):
        job = Queue().enqueue(None, **options)
        self.stats = run("default", handler)
        job = fresh(job)
        self.assertEqual(job.state, state, job.last_error)
        return job


@tag("exhaustive")
class KeyTests(EachTestCase):
    def test_loop_resumes_by_integer_key(self):
        job = self.run_job(looping(Row.objects.all()), max_attempts=1)
        self.assertEqual(counts(), [1] * 10)
        self.assertEqual((self.stats.leased, job.attempts), (5, 1))

    def test_loop_resumes_by_uuid_key(self):
        UUIDRow.objects.bulk_create(UUIDRow() for _ in range(30))
        self.run_job(looping(UUIDRow.objects.all()))
        self.assertEqual(counts(UUIDRow), [1] * 30)

    def test_loop_resumes_by_composite_key(self):
        times = [timezone.now() + timedelta(microseconds=n) for n in range(4)]
        CompositeRow.objects.bulk_create(CompositeRow(shop=s, at=t) for s in "aBc" for t in times)
        self.run_job(looping(CompositeRow.objects.all()))
        self.run_job(looping(CompositeRow.objects.order_by("-pk")))
        self.assertEqual(counts(CompositeRow), [2] * 12)

    def test_descending_order_is_kept(self):
        for queryset in (Row.objects.order_by("-id"), Row.objects.order_by("pk").reverse()):
            seen = []
            self.run_job(looping(queryset.values_list("id", flat=True), seen.append))
            self.assertEqual(seen, list(range(10, 0, -1)))

    def test_values_without_the_key(self):
        seen = []
        self.run_job(looping(Row.objects.values("count"), seen.append))
        self.assertEqual(seen, [{"count": 0}] * 10)

    def test_queryset_may_lock_its_rows(self):
        self.run_job(looping(Row.objects.select_for_update()))
        self.assertEqual(counts(), [1] * 10)

    def test_empty_queryset_finishes_the_loop(self):
        self.run_job(looping(Row.objects.none()))
        self.assertIsNotNone(Step.objects.get().finished_at)


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "other" if model is Row else None


class RelationTests(EachTestCase):
    def setUp(self):
        super().setUp()
        for owner in (1, 1, 2, 2, 2, 2, 3):
            Detail.objects.create(row=UUIDRow.objects.create(), owner_id=owner)

    def seen(self, queryset):
        rows = []
        self.run_job(looping(queryset, rows.append))
        return rows

    @tag("exhaustive")
    def test_inherited_key_works_in_both_directions(self):
        rows = [ChildRow.objects.create(id=number, count=-number) for number in range(11, 18)]
        self.assertEqual(self.seen(ChildRow.objects.all()), rows)
        for ordering in ("-pk", "-id", "-row_ptr", F("pk").desc()):
            with self.subTest(ordering):
                self.assertEqual(self.seen(ChildRow.objects.order_by(ordering)), rows[::-1])

    def test_foreign_key_as_key_and_manager_with_an_ordering(self):
        self.run_job(looping(Detail.objects))
        self.assertEqual(counts(Detail), [1] * 7)

    def test_join_does_not_repeat_rows(self):
        self.run_job(looping(Row.objects.filter(details__count=0)))
        self.assertEqual(counts(), [1] * 3 + [0] * 7)

    def test_rows_that_differ_in_an_annotation_are_kept(self):
        self.assertEqual(len(self.seen(Row.objects.filter(pk=2).annotate(to=F("details")))), 4)

    @tag("lengthy")
    def test_values_grouped_by_the_key(self):
        keys = Row.objects.filter(details__count=0).values_list("pk")
        self.assertEqual(self.seen(keys.distinct()), [(1,), (2,), (3,)])
        self.assertEqual(self.seen(keys.annotate(Count("details"))), [(1, 2), (2, 4), (3, 1)])

    def test_prefetch_and_aggregate(self):
        rows = self.seen(Row.objects.annotate(n=Count("details")).prefetch_related("details"))
        with self.assertNumQueries(0):
            sizes = [(row.n, len(row.details.all())) for row in rows]
        self.assertEqual(sizes, [(2, 2), (4, 4), (1, 1)] + [(0, 0)] * 7)

    @skipUnlessDBFeature("has_select_for_update_of")
    def test_locking_a_related_row(self):
        details = Detail.objects.select_related("owner").select_for_update(of=["owner"])
        self.assertEqual(len(self.seen(details.order_by())), 7)

    @override_settings(DATABASE_ROUTERS=[ReplicaRouter()])
    def test_rows_are_not_read_from_a_replica(self):
        self.assertEqual(len(self.seen(Row.objects.all())), 10)


@tag("exhaustive")
class ChangingRowsTests(EachTestCase):
    def test_rows_leave_the_filter(self):
        self.run_job(looping(Row.objects.filter(count=0)))
        self.assertEqual(counts(), [1] * 10)

    def test_the_loop_deletes_its_rows(self):
        self.run_job(looping(Row.objects.all(), Row.delete))
        self.assertEqual(counts(), [])

    def test_only_changes_ahead_of_the_cursor_are_seen(self):
        seen = []

        def body(row):
            seen.append(row.pk)
            if row.pk == 2:
                Row.objects.bulk_create(Row(id=number) for number in (0, 11, 12, 13, 14, 15))
                Row.objects.filter(pk=5).delete()
                Row.objects.filter(pk=6).update(count=1)

        job = self.run_job(looping(Row.objects.filter(count=0), body), run=run_due)
        self.assertEqual(seen, [1, 2, 3, 4, *range(7, 16)])
        self.assertEqual(job.progress, 1)


@tag("exhaustive")
class LeavingTests(EachTestCase):
    def test_break_commits_and_finishes_the_loop(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows:
                for row in rows:
                    increment(row)
                    if row.pk == 5:
                        break

        self.run_job(handler)
        self.assertEqual(counts(), [1] * 5 + [0] * 5)
        self.assertEqual(Step.objects.get().rows_done, 5)

    def test_return_commits_the_current_chunk(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows:
                for row in rows:
                    increment(row)
                    return

        self.run_job(handler)
        self.assertEqual(counts(), [1] + [0] * 9)

    def test_exception_rolls_back_the_current_chunk(self):
        def body(row):
            increment(row)
            if row.pk == 5:
                raise Retry(delay=0)

        job = self.run_job(looping(Row.objects.all(), body), "dead", run_due, max_attempts=3)
        self.assertEqual(counts(), [1] * 3 + [0] * 7)
        self.assertEqual(job.failed_attempts.count(), 3)

    def test_progress_never_runs_out_of_attempts(self):
        failed = {1}

        def body(row):
            increment(row)
            if row.pk not in failed:
                failed.add(row.pk)
                raise Retry(delay=0)

        job = self.run_job(looping(Row.objects.all(), body, 1), run=run_due, max_attempts=2)
        self.assertEqual((counts(), job.failed_attempts.count()), ([1] * 10, 9))

    def test_swallowed_database_error_does_not_advance_the_cursor(self):
        def handler(job):
            with job.each(Row.objects.all(), 1) as rows, suppress(Exception):
                for row in rows:
                    increment(row)
                    with suppress(IntegrityError):
                        Row.objects.create(id=row.pk)

        self.run_job(handler, "dead", max_attempts=1)
        step = Step.objects.get()
        self.assertEqual((counts(), step.rows_done, step.value), ([0] * 10, 0, None))

    def test_lost_lease_rolls_back(self):
        queue = Queue()
        queue.enqueue(None)
        job = queue.lease_one()
        queue.cancel(id=job.id)
        with self.assertRaises(LeaseLost):
            looping(Row.objects.all())(job)
        self.assertEqual(counts(), [0] * 10)

    def test_chunks_yields_lists_of_the_chunk_size(self):
        sizes = []

        def handler(job):
            with job.each(Row.objects.all(), 4) as rows:
                sizes.extend(len(chunk) for chunk in rows.chunks())

        self.run_job(handler)
        self.assertEqual(sizes, [4, 4, 2])


class MisuseTests(EachTestCase):
    def assertRefused(self, handler, message):
        job = self.run_job(handler, "dead")
        self.assertIn(message, job.last_error)
        self.assertIn(str(job), job.last_error)
        self.assertEqual((counts(), Step.objects.count()), ([0] * 10, 0))

    @tag("exhaustive")
    def test_unsupported_querysets_are_refused(self):
        rows = Row.objects.order_by()
        for queryset, message in [
            (rows[:5], "sliced"),
            (rows.order_by("?"), "ordering"),
            (rows.order_by("count", "pk"), "ordering"),
            (rows.using("other"), "database 'other'"),
            (rows.union(rows), "combines"),
            (rows.values("count").distinct(), "groups"),
            (rows.values("count").annotate(Count("pk")), "groups"),
            (rows.values(half=F("id") / 2).distinct(), "groups"),
            (rows.select_for_update(skip_locked=True), "skip_locked"),
            ([1], "a list with a name"),
        ]:
            with self.subTest(message):
                self.assertRefused(looping(queryset), message)

    def test_chunk_size_of_zero_is_refused(self):
        self.assertRefused(looping(Row.objects.all(), size=0), "chunk_size")

    def test_atomic_policy_is_refused(self):
        self.assertRefused(policy(atomic=True)(looping(Row.objects.all())), "atomic=True")

    def test_loop_outside_a_with_block_is_refused(self):
        self.assertRefused(lambda job: next(job.each(Row.objects.all())), "with block")

    def test_collecting_the_rows_is_refused(self):
        def handler(job):
            with job.each(Row.objects.all()) as rows:
                list(rows)

        self.assertRefused(handler, "cannot be collected")

    def test_atomic_block_around_the_loop_is_refused(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows, transaction.atomic():
                for row in rows:
                    increment(row)

        self.assertRefused(handler, "atomic() block is open")

    def test_step_inside_the_loop_is_refused(self):
        def handler(job):
            looping(Row.objects.all(), lambda row: job.step("inner", increment, row))(job)

        self.assertRefused(handler, "its own transaction")

    def test_changing_the_direction_kills_the_job(self):
        orderings = iter(["pk", "-pk"])
        job = self.run_job(lambda job: looping(Row.objects.order_by(next(orderings)))(job), "dead")
        self.assertIn("direction has changed", job.last_error)


class CountTests(EachTestCase):
    def run_twice(self, handler, count):
        """Let a job fail, and run it again; return the total that it had stored in between."""
        with mock.patch.object(Keyset, "count", side_effect=count) as counted:
            job = self.run_job(handler, "ready", run=self.run_once, max_attempts=2)
            total = Step.objects.get().rows_total
            self.assertEqual(job.attempts, 1)
            Queue().jobs.run_now()
            run_due("default", handler)
        self.assertEqual((fresh(job).state, counts(), counted.call_count), ("done", [1] * 10, 1))
        return total

    def run_once(self, queue, handler):
        return work(handler, max_jobs=1)

    def test_count_that_fails_is_not_repeated(self):
        self.assertEqual(self.run_twice(looping(Row.objects.all()), TimeoutError), 0)

    def test_count_is_kept_if_the_first_chunk_fails(self):
        def body(row):
            increment(row)
            if errors:
                raise errors.pop()

        errors = [TimeoutError()]
        self.assertEqual(self.run_twice(looping(Row.objects.all(), body), [10]), 10)

    def test_stored_count_gives_no_attempt_back(self):
        def body(row):
            raise Retry(delay=0)

        job = self.run_job(looping(Row.objects.all(), body), "dead", run=run_due, max_attempts=3)
        self.assertEqual(job.failed_attempts.count(), 3)
