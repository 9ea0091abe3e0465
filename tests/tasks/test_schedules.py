"""schedule() and unschedule()."""

from datetime import timedelta
from functools import partial
from unittest import mock, skipUnless
from zoneinfo import ZoneInfo

from asgiref.sync import async_to_sync
from django.core.management.sql import emit_post_migrate_signal
from django.db import DatabaseError, connection, migrations, transaction
from django.db.migrations.state import ProjectState
from django.dispatch import Signal
from django.test import TestCase, TransactionTestCase, override_settings, skipUnlessDBFeature
from django.utils import timezone

from django_nobroker import Limit, QueueError, aschedule, aunschedule, schedule, unschedule
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job, Schedule
from django_nobroker.reports.presence import Presence
from django_nobroker.reports.schedules import late_and_skipping
from django_nobroker.tasks import SUPPORTED
from django_nobroker.tasks.periodic import Wanted, check_periodic, place
from django_nobroker.testing import run_due
from django_nobroker.transitions import periodic, schedule_changes
from tests.support.admin.users import schema
from tests.support.rows import SELDOM
from tests.support.work import Quiet, elsewhere

if SUPPORTED:
    from tests.task_samples import add

TAGS = ["locks"]

SYNC = {"queue": "sync", "payload": 1, "every": SELDOM}


def make_due():
    Schedule.objects.update(next_at=Ahead(-1))


def take():
    due = periodic.due_schedules("default")
    return [job.subject.partition(":")[2] for job in (periodic.take_slots(due) if due else [])]


class ScheduleTests(Quiet, TestCase):
    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_scheduled_task_runs_when_it_is_due(self):
        schedule(
            "sum",
            add,
            args=[1],
            kwargs={"b": 2},
            cron="0 7 1 1 *",
            timezone=ZoneInfo("Europe/Berlin"),
        )
        self.assertEqual(Schedule.objects.get().next_at.hour, 6)
        self.assertEqual(run_due().leased, 0)
        make_due()
        run_due()
        self.assertEqual(Job.objects.get().result, "3")

    def test_second_call_replaces_the_whole_definition(self):
        schedule("a", **SYNC, priority=5, expires=60, overlap=True)
        async_to_sync(aschedule)("a", queue="other", every=60)
        row = Schedule.objects.get()
        found = (row.queue, row.payload, row.priority, row.expires, row.overlap, row.every)
        self.assertEqual(found, ("other", {}, 0, None, False, 60))

    def test_due_slot_is_kept_unless_the_times_change(self):
        for change, taken in (({}, ["a"]), ({"payload": 2}, ["a"]), ({"every": SELDOM - 1}, [])):
            with self.subTest(change):
                schedule("a", **SYNC)
                make_due()
                schedule("a", **SYNC | change)
                self.assertEqual(take(), taken)
                unschedule("a")

    def test_paused_schedule_stays_paused(self):
        schedule("a", **SYNC)
        schedule_changes.pause_schedule("default", "a")
        schedule("a", queue="sync", every=60)
        self.assertIsNone(Schedule.objects.get().next_at)

    def test_unschedule_tells_whether_it_existed(self):
        schedule("a", **SYNC)
        self.assertEqual([unschedule("a"), async_to_sync(aunschedule)("a")], [True, False])

    @override_settings(TENANT_APPS=["shop"])
    def test_tenant_cannot_change_a_schedule_that_tenants_share(self):
        schedule("report:1", **SYNC)
        with schema("acme"):
            for change in (partial(schedule, **SYNC | {"payload": 2}), unschedule):
                with self.assertRaisesMessage(QueueError, "Put the schema's name, 'acme', into"):
                    change("report:1")
            schedule("report:acme:1", **SYNC)
        self.assertEqual(len({each.payload_text for each in Schedule.objects.all()}), 1)
        self.assertEqual(Schedule.objects.count(), 2)

    @override_settings(TENANT_APPS=["shop"])
    def test_migrating_a_tenant_may_repeat_a_shared_schedule(self):
        def put(name, *args, **kwargs):
            schedule(name, **SYNC)

        signal, migration = Signal(), migrations.Migration("0001", "shop")
        signal.connect(partial(put, "receiver"), weak=False)
        migration.operations = [migrations.RunPython(partial(put, "migration"))]
        with schema("acme"), mock.patch("django.db.models.signals.post_migrate", signal):
            emit_post_migrate_signal(0, False, "default")
            migration.apply(ProjectState(), connection.schema_editor(atomic=False))
        self.assertCountEqual(Schedule.objects.values_list("pk"), [("receiver",), ("migration",)])

    @schema("acme")
    def test_tenant_may_use_any_name_with_its_own_table_or_in_production(self):
        with override_settings(TENANT_APPS=["django_nobroker"]):
            schedule("report:1", **SYNC)
        production = mock.patch("django_nobroker.compat.is_test_run", return_value=False)
        with override_settings(TENANT_APPS=["shop"]), production:
            self.assertIs(unschedule("report:1"), True)

    def test_slot_of_a_deleted_schedule_is_not_taken_for_its_successor(self):
        schedule("a", **SYNC)
        make_due()
        due = periodic.due_schedules("default")
        unschedule("a")
        schedule("a", **SYNC | {"payload": 2})
        self.assertEqual(periodic.take_slots(due), [])

    def test_schedule_is_not_late_while_workers_work_through_its_slot(self):
        def late():
            return late_and_skipping(Presence("default"))[0]

        for name in ("taken", "next", "passed over"):
            schedule(name, **SYNC)
        Schedule.objects.update(next_at=timezone.now() - timedelta(hours=1))
        Schedule.objects.filter(pk="passed over").update(next_at=Ahead(-7200))
        periodic.take_slots([*Schedule.objects.with_last().filter(pk="taken")])
        self.assertEqual(late(), ["passed over"])
        Job.objects.update(created_at=Ahead(-600))
        self.assertEqual(late(), ["next", "passed over"])

    def test_missing_table_names_post_migrate(self):
        def misname(execute, sql, *args):
            return execute(sql.replace("nobroker_schedule", "not_migrated"), *args)

        for call in (partial(schedule, "a", **SYNC), partial(unschedule, "a")):
            with (
                self.assertRaisesMessage(DatabaseError, "post_migrate"),
                transaction.atomic(),
                connection.execute_wrapper(misname),
            ):
                call()

    def test_applying_the_settings_keeps_it(self):
        schedule("a", **SYNC)
        schedule_changes.declare("default", Wanted({}), every=10)
        self.assertTrue(Schedule.objects.exists())

    def test_name_from_the_settings_is_refused(self):
        with override_settings(NOBROKER={"PERIODIC": {"a": SYNC}}):
            self.assertRaisesMessage(QueueError, "PERIODIC", schedule, "a", **SYNC)
            self.assertRaisesMessage(QueueError, "PERIODIC", unschedule, "a")
            run_due()
        self.assertRaisesMessage(QueueError, "another release", schedule, "a", **SYNC, overlap=True)
        self.assertRaisesMessage(QueueError, "another release", unschedule, "a")
        self.assertFalse(Schedule.objects.get().overlap)

    def test_invalid_entry_raises_what_check_reports(self):
        for entry in (
            {"queue": "a"},
            {"every": 1},
            {"queue": "a", "every": 0},
            {"queue": "a", "cron": "61 * * * *"},
            {"queue": "a", "cron": "*/120 * * * *"},
            {"queue": "a", "cron": "0 7 * * *", "timezone": "Mars"},
            {"queue": "a", "every": 1, "payload": {1}},
            {"queue": "a", "every": 1, "crontab": 1},
            {"task": "tests.task_samples.add", "every": 1},
            {"task": "tests.task_samples.missing", "every": 1},
        ):
            with self.subTest(entry):
                with override_settings(NOBROKER={"PERIODIC": {"a": entry}}):
                    [reported] = check_periodic()
                message = reported.msg.replace(place("a"), "schedule('a')")
                with self.assertNumQueries(0), self.assertRaisesMessage(QueueError, message):
                    schedule("a", **entry)
        for name in ("", None, "a\nb", "a" * 129):
            self.assertRaises(QueueError, schedule, name, **SYNC)
            self.assertRaises(QueueError, unschedule, name)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    @override_settings(SILENCED_SYSTEM_CHECKS=["nobroker.W030"])
    def test_silenced_warning_allows_a_task_that_only_workers_have(self):
        schedule("a", "elsewhere.tasks.report", every=60)
        self.assertEqual(Schedule.objects.get().task, "elsewhere.tasks.report")

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_options_of_using_are_refused(self):
        for options in ({"priority": 1}, {"timeout": 5}, {"limit": Limit(1)}):
            with self.subTest(options), self.assertRaisesMessage(QueueError, "using()"):
                schedule("a", add.using(**options), args=[1], every=60)


class TransactionTests(TransactionTestCase):
    def test_rollback_undoes_both_calls(self):
        schedule("a", **SYNC)
        with transaction.atomic():
            schedule("b", **SYNC)
            unschedule("a")
            transaction.set_rollback(True)
        self.assertEqual(Schedule.objects.get().name, "a")

    @skipUnlessDBFeature("has_select_for_update_skip_locked")
    def test_open_transaction_holds_up_only_the_schedules_that_it_changed(self):
        for name in "ab":
            schedule(name, **SYNC)
        make_due()
        with transaction.atomic():
            schedule("a", **SYNC | {"payload": 2})
            schedule("b", **SYNC)
            with elsewhere():
                self.assertEqual(take(), ["b"])
        self.assertEqual(take(), ["a"])
