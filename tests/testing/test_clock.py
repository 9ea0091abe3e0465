"""Inside a Clock, Python and the database have one time. Afterwards, all is as before."""

import sys
import time
from datetime import UTC, datetime, timedelta
from unittest import mock

import time_machine
from asgiref.sync import sync_to_async
from django.apps import apps
from django.contrib.auth.models import User
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, models
from django.db.models.functions import Now
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.test.utils import isolate_apps
from django.utils import timezone

from django_nobroker import Batch, Job, Queue, QueueError, Rate, schedule, task
from django_nobroker.models import Schedule
from django_nobroker.testing import Clock, advance, run_due
from tests.support.statements import execute
from tests.support.work import Quiet, fresh

DAY = timedelta(days=1)
PAST = datetime(2020, 2, 28, 12, tzinfo=UTC)
FUTURE = datetime(2036, 2, 28, 12, tzinfo=UTC)


@task
def nothing(): ...


def succeed(job): ...


def fail(job):
    raise ValueError("declined")


def is_real(instant):
    return PAST + 365 * DAY < instant < FUTURE - 365 * DAY


def stored_times():
    """Yield the name of a column with each of its times."""
    for model in apps.get_app_config("nobroker").get_models():
        for field in model._meta.concrete_fields:
            if isinstance(field, models.DateTimeField):
                times = model._base_manager.using("default").values_list(field.name, flat=True)
                yield from ((str(field), instant) for instant in times if instant)


@tag("dialect", "inserts", "driver")
class DatabaseTimeTests(Quiet, TestCase):
    @tag("lengthy")
    def test_no_column_gets_the_real_time(self):
        with Clock(PAST):
            Queue().enqueue(1)
            Queue().enqueue(2, delay=60)
            Queue().enqueue(3, job_id="once")
            Queue().enqueue(4, batch=Batch(name="batch"))
            Queue().enqueue_many([5, 6])
            Queue("other").pause()
            run_due(handler=fail)
        stored = list(stored_times())
        self.assertEqual([column for column, instant in stored if is_real(instant)], [])
        tables = {column.split(".")[1] for column, _ in stored}
        self.assertLessEqual({"Job", "Attempt", "QueueControl", "BatchRecord"}, tables)

    def test_job_is_due_exactly_when_the_clock_reaches_its_time(self):
        with Clock(FUTURE):
            Queue().enqueue(1, delay=DAY)
            Queue().enqueue(2, run_after=FUTURE + DAY)
            advance(DAY - timedelta(milliseconds=1))
            self.assertEqual(Queue().lease(2), [])
            advance(0.001)
            self.assertEqual(timezone.now(), FUTURE + DAY)
            self.assertEqual(len(Queue().lease(2)), 2)

    def test_djangos_now_equals_pythons(self):
        for start in (PAST, PAST + timedelta(milliseconds=250)):
            with self.subTest(start), Clock(start):
                User.objects.create(username=str(start), last_login=timezone.now())
                self.assertEqual(User.objects.get(last_login=Now()).username, str(start))

    def test_cached_insert_neither_hides_nor_keeps_the_clock(self):
        nothing.enqueue()
        with Clock(PAST):
            inside = Job.objects.get(pk=nothing.enqueue().id)
        after = Job.objects.get(pk=nothing.enqueue().id)
        self.assertEqual((inside.created_at, inside.available_at), (PAST, PAST))
        self.assertTrue(is_real(after.created_at))

    def test_quoted_text_that_names_the_clock_is_unchanged(self):
        text = "STATEMENT_TIMESTAMP() UTC_TIMESTAMP(6) CURRENT_TIMESTAMP(6)"
        with Clock(PAST), connection.cursor() as cursor:
            cursor.execute(f"SELECT '{text}'")
            self.assertEqual(cursor.fetchone()[0], text)


@tag("dialect", "lengthy")
class DefaultTests(TransactionTestCase):
    @isolate_apps("tests")
    def test_db_default_follows_the_clock_only_inside_it(self):
        class Stamped(models.Model):
            made = models.DateTimeField(db_default=Now())

            class Meta:
                app_label = "tests"

        with Clock(PAST):
            with connection.schema_editor() as editor:
                editor.create_model(Stamped)
            self.addCleanup(execute, "DROP TABLE tests_stamped")
            Stamped.objects.create()
            Stamped.objects.bulk_create([Stamped(), Stamped()])
        self.assertEqual(Stamped.objects.filter(made=PAST).count(), 3)
        execute("INSERT INTO tests_stamped (id) VALUES (99)")
        self.assertTrue(is_real(Stamped.objects.get(pk=99).made))


@tag("runtime")
class BlockTests(TestCase):
    def test_error_restores_both_clocks(self):
        with self.assertRaises(ZeroDivisionError), Clock(PAST):
            raise ZeroDivisionError
        self.assertTrue(is_real(timezone.now()))
        # Without a Clock, the database ignores Python's time.
        with time_machine.travel(FUTURE.timestamp(), tick=False):
            job = Queue().enqueue(1)
            advance(DAY)
            self.assertEqual(timezone.now(), FUTURE)
        self.assertTrue(is_real(fresh(job).created_at))

    @override_settings(TIME_ZONE="Australia/Sydney")
    def test_time_zone_of_the_process_is_kept(self):
        zone = time.tzname
        with Clock(PAST):
            self.assertEqual(time.tzname, zone)

    def test_start_defaults_to_pythons_time(self):
        with time_machine.travel(PAST.timestamp(), tick=False), Clock():
            self.assertEqual(fresh(Queue().enqueue(1)).created_at, PAST)

    def test_inner_clock_leaves_the_outer_one_alone(self):
        with Clock(PAST):
            with Clock(FUTURE):
                advance(DAY)
                self.assertEqual(fresh(Queue().enqueue(1)).created_at, FUTURE + DAY)
            advance(DAY)
            self.assertEqual(fresh(Queue().enqueue(1)).created_at, PAST + DAY)

    async def test_async_code_needs_async_with(self):
        with self.assertRaisesMessage(SynchronousOnlyOperation, "async with"), Clock(PAST):
            pass
        async with Clock(PAST):
            job = await sync_to_async(fresh)(await Queue().aenqueue(1))
        self.assertEqual(job.created_at, PAST)
        self.assertTrue(is_real(timezone.now()))

    def test_mock_of_now_is_refused(self):
        with mock.patch("django.utils.timezone.now", return_value=FUTURE):
            self.assertRaisesMessage(QueueError, "don't mock", Clock(PAST).__enter__)
        self.assertTrue(is_real(timezone.now()))

    def test_missing_time_machine_names_the_extra(self):
        with mock.patch.dict(sys.modules, time_machine=None):
            self.assertRaisesMessage(QueueError, "`testing` extra", Clock().__enter__)

    def test_start_must_be_an_aware_datetime(self):
        for start in ("2020-01-01", PAST.date(), PAST.replace(tzinfo=None)):
            self.assertRaisesMessage(QueueError, "start must be", Clock, start)


@tag("dialect")
class EntryTests(TestCase):
    @tag("lengthy")
    def test_jobs_without_a_delay_are_due_in_the_past(self):
        Queue().enqueue(1)
        Queue().enqueue(2, rate=Rate(1, key="api"))
        delayed = fresh(Queue().enqueue(3, delay=60))
        with Clock(PAST):
            self.assertEqual(run_due(handler=succeed).succeeded, 2)
        self.assertEqual(fresh(delayed).available_at, delayed.available_at)

    def test_schedules_begin_anew_unless_paused(self):
        schedule("daily", nothing, every=DAY)
        schedule("finished", nothing, every="1 day", start=PAST, end=PAST + 9 * DAY)
        schedule("paused", nothing, every=DAY)
        schedules = Schedule.objects.using("default")
        schedules.filter(pk="paused").update(paused_at=PAST, next_at=None)
        for start, finished in ((PAST, PAST + DAY), (FUTURE, None)):
            with self.subTest(start), Clock(start):
                expected = {"daily": start + DAY / 2, "finished": finished, "paused": None}
                self.assertEqual(dict(schedules.values_list("pk", "next_at")), expected)
