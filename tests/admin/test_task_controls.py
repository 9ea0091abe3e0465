"""The buttons that pause, throttle and resume a task."""

from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.db import OperationalError, connections
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Job, tasks, transitions
from django_nobroker.admin import JobAdmin
from django_nobroker.models import KeyControl
from django_nobroker.reports.task_controls import held_tasks
from django_nobroker.testing import run_due
from tests.support.admin.users import schema, staff
from tests.support.ledger import LedgerMixin
from tests.task_samples import add

from .letters import EVIL

PAGE = reverse("admin:nobroker_job_task", args=[quote(add.module_path)])


class ControlCase(TestCase):
    def setUp(self):
        super().setUp()
        self.client.force_login(staff("view_job", "pause_key", name="ann"))

    def post(self, action, **fields):
        return self.client.post(PAGE, {"action": action, **fields}, follow=True)


class ControlTests(ControlCase):
    @tag("lengthy")
    def test_buttons_are_offered_only_with_the_permission(self):
        self.assertContains(self.client.get(PAGE), 'value="pause"')
        self.client.force_login(staff("view_job"))
        self.assertNotContains(self.client.get(PAGE), 'value="pause"')

    @tag("exhaustive")
    def test_each_change_is_shown_and_logged(self):
        self.assertContains(self.post("pause"), "The task was paused by ann")
        self.assertContains(self.post("throttle", count=2), "throttled to 2 at a time by ann")
        self.assertNotContains(self.post("resume"), 'value="resume"')
        self.assertContains(self.post("resume"), "Nothing was done.")
        log = LogEntry.objects.order_by("pk")
        logged = [entry.change_message for entry in log]
        self.assertEqual(logged, ["Paused.", "Throttled to 2 at a time.", "Resumed."])
        self.assertRedirects(self.client.get(log[0].get_admin_url(), follow=True), PAGE)

    @tag("exhaustive")
    def test_pages_name_the_pause_before_and_after_the_job_is_held(self):
        job = add.enqueue(1)
        transitions.pause_task("default", add, by=EVIL)
        for _ in range(2):
            for path in ("", "tasks/", "gates/", f"{job.id}/change/"):
                with self.subTest(path):
                    page = self.client.get(f"/admin/nobroker/job/{path}")
                    self.assertContains(page, "aused by ")
                    self.assertNotContains(page, EVIL)
                    self.assertNotContains(page, "2,147")
            run_due()

    @tag("exhaustive")
    def test_pause_gets_an_end_without_starting_its_jobs(self):
        add.enqueue(1)
        self.assertRegex(self.post("pause").text, r'(?s)name="seconds".*"pause">Set end')
        self.assertContains(self.post("pause", seconds=2 * 86400), "The pause ends in 2 d.")
        run_due()
        self.assertEqual(Job.objects.get().state, "ready")

    @tag("lengthy")
    def test_only_a_throttled_task_shows_its_limit(self):
        self.assertNotRegex(self.client.get(PAGE).text, 'name="count"[^>]*value=')
        self.assertRegex(self.post("throttle", count=3).text, 'name="count"[^>]*value="3"')

    @tag("exhaustive")
    def test_invalid_input_changes_nothing(self):
        for value in ("0", "-1", "two", "nan"):
            for action in ("pause", "throttle"):
                with self.subTest(action, value=value):
                    self.assertContains(self.post(action, count=value, seconds=value), '"error"')
        self.assertFalse(KeyControl.objects.exists() or LogEntry.objects.exists())

    def test_unknown_name_is_not_imported(self):
        url = reverse("admin:nobroker_job_task", args=["demo.main"])
        with mock.patch.object(tasks, "find") as find:
            self.assertEqual(self.client.post(url, {"action": "pause"}).status_code, 404)
        find.assert_not_called()

    def test_page_of_a_handler_points_to_its_queue(self):
        with self.settings(NOBROKER={"QUEUES": {"mail": {"HANDLER": "shop.send"}}}):
            page = self.client.get(reverse("admin:nobroker_job_task", args=["shop.send"]))
        self.assertContains(page, "pause its queue")
        self.assertNotContains(page, 'value="pause"')


@tag("exhaustive")
class NarrowedTests(LedgerMixin, ControlCase):
    """The admin shows only the queue "team"."""

    def setUp(self):
        super().setUp()
        everything = JobAdmin.get_queryset

        def get_queryset(admin, request):
            return everything(admin, request).filter(queue="team")

        self.enterContext(mock.patch.object(JobAdmin, "get_queryset", get_queryset))

    def assert_refused(self):
        for action in ("pause", "throttle", "resume"):
            self.assertContains(self.post(action, count=1), "jobs that you can")
        self.assertFalse(KeyControl.objects.exists() or LogEntry.objects.exists())

    def test_own_task_can_be_paused(self):
        add.using(queue_name="team").enqueue(1)
        Job.objects.filter(pk=add.enqueue(1).id).cancel()
        self.assertContains(self.post("pause"), "The task was paused by ann")

    def test_own_task_is_paused_although_another_database_is_down(self):
        add.using(queue_name="team").enqueue(1)
        with connections["ledger"].execute_wrapper(mock.Mock(side_effect=OperationalError("down"))):
            self.client.post(PAGE, {"action": "pause"})
        self.assertTrue(held_tasks("default"))

    def test_task_without_a_visible_job_is_refused(self):
        self.assert_refused()

    def test_task_with_a_hidden_job_is_refused(self):
        add.using(queue_name="team").enqueue(1)
        add.enqueue(1)
        self.assert_refused()

    def test_jobs_in_a_database_that_the_tenant_may_not_see_do_not_count(self):
        add.using(queue_name="team").enqueue(1)
        add.using(backend="books").enqueue(1)
        with schema("south"), self.settings(TENANT_APPS=["django_nobroker"]):
            self.client.post(PAGE, {"action": "pause"})
        self.assertTrue(held_tasks("default"))

    def test_task_with_a_hidden_job_in_another_database_is_refused(self):
        add.using(queue_name="team").enqueue(1)
        add.using(backend="books").enqueue(1)
        self.assert_refused()


@tag("exhaustive")
class DatabaseTests(LedgerMixin, ControlCase):
    def test_tenant_cannot_pause_a_task_in_a_shared_database(self):
        with schema("south"), self.settings(TENANT_APPS=["django_nobroker"]):
            self.client.post(PAGE, {"action": "pause"})
        self.assertTrue(held_tasks("default"))
        self.assertFalse(held_tasks("ledger"))

    def test_task_is_paused_in_every_database(self):
        self.assertNotContains(self.post("pause"), "apply to its jobs")
        self.assertTrue(held_tasks("ledger")[add.module_path].is_paused)

    def test_page_names_a_database_in_which_the_task_runs(self):
        transitions.pause_task("default", add)
        self.assertContains(self.client.get(PAGE), "apply to its jobs in the database “ledger”")
