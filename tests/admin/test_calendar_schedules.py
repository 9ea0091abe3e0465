"""The form and the list of periodic jobs, with calendar intervals and their options."""

from datetime import datetime
from unittest import mock
from zoneinfo import ZoneInfo

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Unique, schedule
from django_nobroker.admin import ScheduleAdmin
from django_nobroker.models import Schedule
from django_nobroker.transitions import schedule_changes
from tests.support.admin.schedules import ADD, ALIAS, LIST, add, filled, page, with_handler
from tests.support.admin.walking import clicks
from tests.support.calendars import YEAR, at

TAGS = ["pages"]

FORTNIGHTLY = {"every": "2", "unit": "week", "start_0": "2041-01-31", "start_1": "10:00"}


def put(name="sync", **keys):
    monthly = {"queue": "sync", "every": "1 month", "start": at(1, 31), "timezone": "UTC"}
    schedule(name, **monthly | keys)


@with_handler
@override_settings(TIME_ZONE="Europe/Berlin")
class CalendarPageTestCase(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))


class FormTests(CalendarPageTestCase):
    def test_added_schedule_shows_its_next_slots_and_can_be_ended(self):
        form = filled(**FORTNIGHTLY, catch_up="600", timezone="Asia/Tokyo")
        self.client.post(ADD, form)
        stored = Schedule.objects.get()
        self.assertEqual((stored.times.every, stored.next_at), ("2 weeks", at(1, 31)))
        self.assertTrue(stored.overlap)
        self.assertContains(self.client.get(page("sync")), "2041-02-14 18:00 JST<br>2041-02-28")
        self.client.post(page("sync"), form | {"end_0": "2041-01-31", "end_1": "10:00"})
        self.assertTrue(Schedule.objects.get().is_finished)

    @tag("lengthy")
    def test_invalid_values_are_reported_at_their_field(self):
        for field, given, said in (
            ("start", {"start_0": "", "start_1": ""}, "from which the interval counts"),
            ("start", {"start_0": "soon"}, "valid date"),
            ("start", {"start_0": "1965-03-04"}, "1970 to 8999"),
            ("end", {"end_0": "9999-12-31", "end_1": "23:00"}, "past the year 9999"),
            ("every", {"every": "1000"}, "at most 999"),
            ("unit", {"unit": "eon"}, "valid choice"),
            ("catch_up", {"catch_up": "0"}, "greater than or equal to 1"),
        ):
            with self.subTest(given):
                response = self.client.post(ADD, filled(**FORTNIGHTLY | given))
                errors = response.context["adminform"].form.errors
                self.assertEqual([*errors], [field])
                self.assertIn(said, errors[field][0])
        with self.settings(NOBROKER={"QUEUES": {"sync": {"GATES": {"unique": Unique()}}}}):
            response = self.client.post(ADD, filled(catch_up="60"))
        self.assertContains(response, "Unique() would merge")
        self.assertFalse(Schedule.objects.exists())

    @tag("lengthy")
    def test_untouched_form_keeps_a_start_in_a_repeated_hour(self):
        put(start=datetime(2041, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))
        before = Schedule.objects.values().get()
        form = filled(every="1", unit="month", priority="0", payload_text="{}")
        form |= {"start_0": "2041-10-27", "start_1": "02:30:00"}
        for use_tz in (True, False):
            with self.subTest(use_tz=use_tz), self.settings(USE_TZ=use_tz):
                self.assertContains(self.client.get(page("sync")), 'value="02:30:00"')
                self.assertEqual(self.client.post(page("sync"), form).status_code, 302)
                self.assertEqual(Schedule.objects.values().get(), before)
        self.assertFalse(LogEntry.objects.exists())

    def test_subclass_without_the_fields_keeps_their_values(self):
        put(end=at(9, 1), catch_up=YEAR, timezone="Asia/Tokyo")
        before = Schedule.objects.get().times
        fields = [(None, {"fields": [name for name in filled() if name != "timezone"]})]
        with mock.patch.object(ScheduleAdmin, "fieldsets", fields):
            self.client.post(page("sync"), filled(every="1", priority="5"))
        stored = Schedule.objects.get()
        self.assertEqual((stored.priority, stored.times), (5, before))

    def test_subclass_with_a_read_only_interval_keeps_it(self):
        schedule("sync", queue="sync", every=600)

        def with_every(*args, own=ScheduleAdmin.get_readonly_fields):
            return [*own(*args), "every"]

        with mock.patch.object(ScheduleAdmin, "get_readonly_fields", with_every):
            self.client.post(page("sync"), filled(priority="5"))
        self.assertEqual(Schedule.objects.values_list("priority", "every").get(), (5, 600))

    def test_cleared_bounds_leave_a_schedule_that_older_workers_run(self):
        put(catch_up=YEAR)
        self.client.post(page("sync"), filled(unit="", start_0="", start_1="", catch_up=""))
        columns = Schedule.objects.values_list("every", "interval", "start", "catch_up")
        self.assertEqual(columns.get(), (300, None, None, None))


class ListTests(CalendarPageTestCase):
    def names(self, **query):
        return [
            schedule.name for schedule in self.client.get(LIST, query).context["cl"].result_list
        ]

    def test_row_shows_long_times_in_their_units_and_that_it_is_finished(self):
        put(catch_up=YEAR, end=at(1, 2))
        add("plain", every=7200)
        shown = self.client.get(LIST)
        for text in ("every 1 month UTC", "catch up 1 year", "every 2 hours", ">Finished</td>"):
            self.assertContains(shown, text)
        self.assertNotContains(shown, "column-short_owner")

    def test_row_shows_the_owner_without_secrets(self):
        add(metadata_text='{"org":"<acme>","api_token":"hunter2hunter2"}')
        shown = self.client.get(LIST)
        self.assertContains(shown, "org: &lt;acme&gt;")
        self.assertNotContains(shown, "hunter2")

    @tag("lengthy")
    def test_filters_select_by_status_and_task(self):
        add("active", task="shop.report")
        put("finished", end=at(1, 2))
        put("paused", end=at(1, 2))
        schedule_changes.pause_schedule(ALIAS, "paused")
        for status in ("active", "finished", "paused"):
            self.assertEqual(self.names(status=status), [status])
        self.assertContains(self.client.get(LIST), "?task=shop.report")
        self.assertEqual(self.names(task="shop.report"), ["active"])
        self.assertEqual(self.names(task=""), ["finished", "paused"])
        self.assertEqual(self.names(task="\0"), [])
        self.assertEqual(self.names(status="unknown"), [])

    @tag("lengthy")
    def test_catch_up_refuses_run_now_and_warns_of_a_pause(self):
        put(catch_up=YEAR)
        put("plain")
        self.assertNotIn(
            "Run now", [click.label for click in clicks(self.client.get(page("sync")))]
        )
        ticked = {"_selected_action": ["sync", "plain"]}
        answer = self.client.post(LIST, ticked | {"action": "run_now"}, follow=True)
        self.assertContains(answer, "exactly one job for each slot")
        self.assertEqual(Job.objects.get().subject, "nobroker.schedule:plain")
        answer = self.client.post(LIST, ticked | {"action": "pause"}, follow=True)
        self.assertContains(answer, "A pause drops slots, even with catch_up: sync.")
