"""The pages of periodic jobs: what they show, who may do what, and messages at the fields."""

import re
import unittest
from datetime import UTC, datetime
from functools import partial
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.core.exceptions import ValidationError
from django.test import TestCase, tag
from django.urls import reverse
from django.utils.html import strip_tags

from django_nobroker.admin import ScheduleAdmin
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job, Schedule
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import periodic
from tests.support.admin.schedules import ADD, ALIAS, LIST, add, filled, page, with_handler
from tests.support.admin.users import staff
from tests.support.admin.walking import clicks


class ListTests(TestCase):
    def act(self, action, *names):
        data = {"action": action, "_selected_action": names}
        return self.client.post(LIST, data, follow=True)

    def test_list_offers_to_show_all_only_if_it_is_narrowed(self):
        self.client.force_login(staff("view_job"))
        add()
        self.assertNotContains(self.client.get(LIST), "Show all")
        for query in ({"q": "sync"}, {"status": "active"}):
            self.assertContains(self.client.get(LIST, query), "Show all")

    def test_times_name_their_zone_and_a_jobs_row_names_the_schedule_once(self):
        self.client.force_login(staff("view_job"))
        add()
        Schedule.objects.update(next_at=Ahead(-1))
        periodic.take_slots(periodic.due_schedules(ALIAS))
        Schedule.objects.update(next_at=datetime(2040, 1, 1, tzinfo=UTC))
        with self.settings(TIME_ZONE="Asia/Tokyo"):
            self.assertContains(self.client.get(LIST), "2040-01-01 09:00 JST")
        Job.objects.update(task="shop.sync")
        jobs = self.client.get(reverse("admin:nobroker_job_changelist")).text
        line = re.search('class="nobroker-line small quiet".*?>(.*?)</span>', jobs)[1]
        self.assertRegex(strip_tags(line), r"^task · \w+ · nobroker.schedule:sync · [\dT:.+-]+$")

    @tag("exhaustive")
    def test_list_shows_next_last_and_skipped_runs(self):
        self.client.force_login(staff("view_job"))
        add("<b>late</b>")
        Schedule.objects.update(next_at=Ahead(-3600))
        self.assertContains(self.client.get(LIST), "Overdue")
        [due] = periodic.due_schedules(ALIAS)
        [job] = periodic.take_slots([due])
        shown = self.client.get(LIST)
        self.assertContains(shown, reverse("admin:nobroker_job_change", args=[job.pk]))
        self.assertContains(shown, "no worker was running")
        self.assertContains(shown, "&lt;b&gt;late&lt;/b&gt;")
        self.assertNotContains(shown, "<b>late</b>")
        Schedule.objects.update(next_at=Ahead(-1))
        [due] = periodic.due_schedules(ALIAS)
        self.assertEqual(periodic.take_slots([due]), [])
        self.assertContains(self.client.get(LIST), f"job {job.pk} was unfinished")

    @tag("exhaustive")
    def test_schedules_from_settings_can_be_paused_resumed_and_run(self):
        self.client.force_login(staff("view_job", "pause_schedule", "run_schedule", name="ann"))
        add(from_settings=True)
        self.assertContains(self.act("pause", "sync"), "Paused: sync.")
        self.assertContains(self.client.get(LIST), "Paused by ann")
        self.assertContains(self.act("pause", "sync"), "Already paused: sync.")
        self.assertContains(self.act("resume", "sync"), "Resumed: sync.")
        self.assertContains(self.act("run_now", "sync"), "Enqueued: sync.")
        self.assertContains(
            self.act("run_now", "sync"), "because the last job is unfinished: sync."
        )
        self.assertEqual(Job.objects.count(), 1)
        said = LogEntry.objects.order_by("pk").values_list("change_message", flat=True)
        self.assertEqual([*said], ["Paused.", "Resumed.", "Enqueued."])

    @tag("lengthy")
    def test_each_action_requires_its_permission(self):
        self.client.force_login(staff("view_job", "add_schedule"))
        add()
        for action in ("pause", "resume", "run_now", "delete_selected"):
            self.act(action, "sync")
        self.assertIsNone(Schedule.objects.get().paused_at)
        self.assertEqual(Job.objects.count(), 0)


@tag("exhaustive")
@with_handler
class FormTests(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def errors(self, **given):
        response = self.client.post(ADD, filled(**given))
        self.assertEqual(response.status_code, 200, "it was saved")
        return response.context["adminform"].form.errors

    def test_last_run_without_its_job_claims_no_outcome(self):
        self.client.force_login(staff("view_job"))
        add("weekly")
        Schedule.objects.update(last_job=2**40, last_at=Ahead(-86400))
        self.assertContains(self.client.get(LIST), "Details no longer kept")

    def test_schedule_is_added_changed_and_deleted(self):
        self.assertContains(self.client.get(ADD), "Payload as JSON")
        self.assertRedirects(self.client.post(ADD, filled()), LIST)
        schedule = Schedule.objects.get()
        self.assertEqual(
            (schedule.queue, schedule.every, schedule.payload), ("sync", 300, {"all": True})
        )
        self.assertIsNotNone(schedule.next_at)
        Schedule.objects.update(next_at=Ahead(-1))
        change = filled(every="", cron="0 7 * * 1-5", timezone="Europe/Berlin")
        self.assertContains(self.client.get(page("sync")), "View jobs")
        self.assertRedirects(self.client.post(page("sync"), change), LIST)
        # An edit triggers no run.
        self.assertEqual(periodic.due_schedules(ALIAS), [])
        self.assertEqual(Schedule.objects.get().when, "0 7 * * 1-5 Europe/Berlin")
        delete = reverse("admin:nobroker_schedule_delete", args=["sync"])
        self.assertRedirects(self.client.post(delete, {"post": "yes"}), LIST)
        self.assertFalse(Schedule.objects.exists())

    @tag("exhaustive", "pages")
    def test_invalid_values_are_reported_at_their_field(self):
        add("taken")
        for field, given, said in (
            ("name", {"name": "taken"}, "already exists"),
            ("name", {"name": "a\u202eb"}, "not a valid schedule name"),
            ("every", {"every": "0"}, "greater than or equal to 1"),
            ("every", {"every": ""}, "either an interval"),
            ("every", {"cron": "0 7 * * *"}, "either an interval"),
            ("cron", {"every": "", "cron": "0 0 31 2 *"}, "not a valid cron expression"),
            ("cron", {"every": "", "cron": "0 7 * * * * *"}, "must have five fields"),
            ("timezone", {"timezone": "Berlin"}, "Use a name like"),
            ("timezone", {"timezone": "Pacific/Fiji"}, "enter a cron expression"),
            ("queue", {"queue": "a b"}, "is not a valid queue name"),
            ("payload_text", {"payload_text": "{"}, "JSON"),
        ):
            with self.subTest(field=field, given=given):
                errors = self.errors(**given)
                self.assertEqual([*errors], [field])
                self.assertIn(said, errors[field][0])

    def test_a_missing_interval_is_explained_beside_other_errors(self):
        errors = self.errors(name="", every="")
        self.assertEqual([*errors], ["name", "every"])
        self.assertIn("either an interval", errors["every"][0])

    def test_name_is_checked_in_the_job_database(self):
        add("taken")
        # Django finds nothing where its own check looks, as in a database without the jobs.
        with mock.patch.object(Schedule, "validate_unique"):
            self.assertIn("already exists", self.errors(name="taken")["name"][0])

    @unittest.skipUnless(SUPPORTED, "needs a tasks framework")
    def test_task_arguments_are_validated(self):
        task = {"task": "tests.task_samples.add", "queue": ""}
        self.assertIn("missing a required", self.errors(**task, payload_text="{}")["task"][0])
        self.assertIn(
            "not a Task", self.errors(**task | {"task": "tests.support.work.work"})["task"][0]
        )
        self.client.post(ADD, filled(**task, payload_text='{"args": [1]}'))
        self.assertEqual(Schedule.objects.get().queue, "default")

    @unittest.skipUnless(SUPPORTED, "needs a tasks framework")
    def test_unimportable_task_can_be_scheduled(self):
        task = {"task": "tests.support.broken.task", "payload_text": '{"args": [1]}', "queue": ""}
        shown = self.client.post(ADD, filled(**task), follow=True)
        self.assertContains(shown, "The task tests.support.broken.task cannot be imported")
        terms = {"queue": "reports", "priority": 5, "max_attempts": 3}
        Schedule.objects.update(**terms)
        shown = self.client.post(page("sync"), filled(**task, every="600"), follow=True)
        self.assertNotContains(shown, "cannot be imported")
        self.assertEqual(Schedule.objects.filter(every=600, **terms).count(), 1)

    def test_arguments_that_the_task_would_not_receive_are_refused(self):
        task = "tests.task_samples.add"
        errors = self.errors(task=task, payload_text='{"args": [1], "dry_run": true}')
        self.assertIn("does not receive 'dry_run'", errors["payload_text"][0])
        self.assertEqual({*self.errors(task=task)}, {"task", "payload_text"})

    def test_interval_accepts_the_prefilled_time_zone(self):
        with self.settings(TIME_ZONE="Asia/Tokyo"):
            self.assertRedirects(self.client.post(ADD, filled(timezone="Asia/Tokyo")), LIST)
        Schedule.objects.update(timezone="Pacific/Fiji")
        self.assertRedirects(self.client.post(page("sync"), filled(timezone="Pacific/Fiji")), LIST)

    def test_saving_an_interval_with_a_local_time_zone_says_that_it_counts_in_utc(self):
        for given, count in (
            ({"name": "local", "timezone": "Asia/Tokyo"}, 1),
            ({"name": "utc", "timezone": "UTC"}, 0),
            ({"name": "cron", "timezone": "Asia/Tokyo", "every": "", "cron": "0 7 * * *"}, 0),
        ):
            with self.subTest(given["name"]), self.settings(TIME_ZONE="Asia/Tokyo"):
                response = self.client.post(ADD, filled(**given), follow=True)
                self.assertRedirects(response, LIST)
                self.assertContains(response, "An interval is counted in UTC", count=count)

    def test_confirmation_from_before_an_edit_deletes_nothing(self):
        # Django's own action asks the router, which the suite forbids.
        self.enterContext(self.settings(DATABASE_ROUTERS=[]))
        delete = reverse("admin:nobroker_schedule_delete", args=["a_5F40"])
        ticked = {"action": "delete_selected", "_selected_action": ["a_40", "other"]}
        add("other")
        for ask in (partial(self.client.get, delete), partial(self.client.post, LIST, ticked)):
            with self.subTest(ask.args[0]):
                add("a_40")
                [old] = clicks(ask())
                Schedule.objects.filter(pk="a_40").update(every=60)
                answer = self.client.post(old.url, old.data, follow=True)
                self.assertContains(answer, "changed in the meantime")
                self.assertNotContains(answer, "Perhaps it was deleted")
                self.assertEqual(Schedule.objects.count(), 2)
                [new] = clicks(ask())
                self.client.post(new.url, new.data)
                self.assertFalse(Schedule.objects.filter(pk="a_40").exists())
        self.assertEqual(LogEntry.objects.count(), 3)

    def test_confirmation_of_a_deletion_says_that_a_waiting_job_still_runs(self):
        self.enterContext(self.settings(DATABASE_ROUTERS=[]))
        add("other")
        add()
        periodic.run_now(ALIAS, "sync")
        ticked = {"action": "delete_selected", "_selected_action": ["sync", "other"]}
        delete = reverse("admin:nobroker_schedule_delete", args=["sync"])
        for question in (self.client.get(delete), self.client.post(LIST, ticked)):
            self.assertRegex(
                question.text, r"still run unless you cancel them: <a [^>]*>sync</a>\."
            )
        Job.objects.all().cancel()
        self.assertNotContains(self.client.get(delete), "still run")

    def test_action_on_a_deleted_schedule_says_so(self):
        add()
        buttons = clicks(self.client.get(page("sync")))[:2]
        self.assertEqual([click.label for click in buttons], ["Run now", "Pause"])
        Schedule.objects.all().delete()
        for click in buttons:
            answer = self.client.post(click.url, click.data, follow=True)
            self.assertContains(answer, "Nothing was done. Deleted in the meantime: sync.")
        add("other")
        ticked = {"action": "pause", "_selected_action": ["sync", "other"]}
        said = [*map(str, self.client.post(LIST, ticked, follow=True).context["messages"])]
        self.assertEqual(said[:2], ["Deleted in the meantime: sync.", "Paused: other."])

    def test_error_of_a_projects_own_action_is_not_swallowed(self):
        def own(pages, request, schedules):
            raise ValidationError("half done")

        add()
        ticked = {"action": "own", "_selected_action": ["sync"]}
        with mock.patch.object(ScheduleAdmin, "actions", [own]), self.assertLogs("django.request"):
            self.assertRaises(ValidationError, self.client.post, LIST, ticked)

    def test_bulk_deletion_names_the_schedules_that_the_settings_define(self):
        add(from_settings=True)
        add("other")
        for confirmed in ({}, {"post": "yes"}):
            ticked = {"action": "delete_selected", "_selected_action": ["sync", "other"]}
            answer = self.client.post(LIST, ticked | confirmed, follow=True)
            self.assertContains(answer, "because the PERIODIC setting defines sync.")
        self.assertEqual(Schedule.objects.count(), 2)

    def test_page_shows_the_subject_without_secrets(self):
        add(payload_text='{"token": "hunter2hunter2"}', job_subject="<ann>:hunter2hunter2")
        self.client.force_login(staff("view_job"))
        shown = self.client.get(page("sync"))
        self.assertContains(shown, "&lt;ann&gt;:")
        self.assertNotContains(shown, "hunter2")

    def test_secret_that_the_subject_repeats_cannot_be_replaced(self):
        add(payload_text='{"token": "hunter2hunter2"}', job_subject="device:hunter2hunter2")
        form = filled(payload_text='{"token": "another-secret"}')
        self.assertContains(self.client.post(page("sync"), form), "repeated in subject")
        self.client.force_login(staff("view_job", "change_schedule"))
        self.assertContains(self.client.get(page("sync")), "permission to view masked values")
        self.assertEqual(self.client.post(page("sync"), form).status_code, 403)
        self.assertIn("hunter2", Schedule.objects.get().payload_text)

    def test_schedules_from_settings_are_read_only(self):
        add(from_settings=True)
        self.assertNotContains(self.client.get(page("sync")), "s3cret")
        self.assertEqual(self.client.post(page("sync"), filled()).status_code, 403)
        delete = reverse("admin:nobroker_schedule_delete", args=["sync"])
        self.assertEqual(self.client.post(delete, {"post": "yes"}).status_code, 403)

    def test_page_shows_the_owner_without_secrets_and_an_edit_keeps_it(self):
        add()
        Schedule.objects.update(metadata_text='{"org":"<acme>","api_token":"hunter2hunter2"}')
        for permissions in (["view_job"], ["view_job", "change_schedule"]):
            User.objects.all().delete()
            self.client.force_login(staff(*permissions))
            shown = self.client.get(page("sync"))
            self.assertContains(shown, "&quot;org&quot;: &quot;&lt;acme&gt;&quot;")
            self.assertNotContains(shown, "hunter2")
        self.assertRedirects(self.client.post(page("sync"), filled(payload_text="2")), LIST)
        self.assertEqual(Schedule.objects.get().metadata["org"], "<acme>")

    def test_editing_keeps_masked_secrets(self):
        add()
        self.client.force_login(staff("view_job", "change_schedule"))
        shown = self.client.get(page("sync"))
        self.assertNotContains(shown, "s3cret")
        text = shown.context["adminform"].form.initial["payload_text"].replace("1\n", "2\n")
        self.assertRedirects(self.client.post(page("sync"), filled(payload_text=text)), LIST)
        self.assertEqual(Schedule.objects.get().payload, {"token": "s3cret", "n": 2})


@tag("exhaustive")
@unittest.skipUnless(SUPPORTED, "needs the tasks framework")
class InheritanceTests(TestCase):
    def test_blank_fields_keep_following_the_task(self):
        self.client.force_login(staff("view_job", "add_schedule", "change_schedule"))
        call = {"task": "tests.task_samples.add", "payload_text": '{"args": [1], "kwargs": {}}'}
        data = filled(**call, queue="", priority="3", every="", cron="*/120 * * * *")
        self.assertContains(self.client.post(ADD, data, follow=True), "the step 120")
        self.assertEqual(Schedule.objects.get().inherits, "queue")
        form = self.client.get(page("sync")).context["adminform"].form
        self.assertEqual((form["queue"].value(), form["priority"].value()), (None, 3))
