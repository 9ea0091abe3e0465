"""The list of what people did: complete, in few lines, and escaped."""

from unittest import mock
from uuid import uuid4

from django.contrib.auth.models import User
from django.db.models import CharField, UUIDField
from django.test import TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin.activity import action_log
from tests.support.admin.actions import AskingMixin
from tests.support.admin.schedules import ADD, LIST, filled, page, with_handler
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES

from .letters import EVIL, dead

LOG = reverse("admin:nobroker_job_log")
PAUSE = reverse("admin:nobroker_queuecontrol_pause", args=["emails"])


class ActionLogTests(AskingMixin, TestCase):
    def rows(self, **query):
        return self.client.get(LOG, query).context["rows"]

    @tag("lengthy")
    def test_log_shows_the_user_action_and_jobs(self):
        jobs = dead(5)
        self.answer(self.ask("retry", jobs))
        self.client.post(PAUSE)
        page = self.client.get(LOG)
        paused, retried = page.context["rows"]
        self.assertEqual((str(paused["user"]), retried["line"].count), ("root", 5))
        self.assertContains(page, "Paused.")
        self.assertContains(page, '<td class="nobroker-error">Retry (queue emails)</td>', html=True)
        self.assertContains(page, "and 2 more")
        self.assertContains(page, reverse("admin:nobroker_queuecontrol_change", args=["emails"]))
        each = self.client.get(f"{LOG}?{retried['line'].query}")
        self.assertEqual(len(each.context["rows"]), 2)
        for job in jobs:
            url = reverse("admin:nobroker_job_change", args=[job.pk])
            self.assertNotEqual(url in page.text, url in each.text)
        self.assertContains(each, "Before: Dead")

    @tag("lengthy")
    def test_deleted_job_has_no_link(self):
        [job] = dead()
        self.answer(self.ask("discard", [job]))
        page = self.client.get(LOG)
        self.assertContains(page, f"job {job.pk} in queue emails")
        self.assertNotContains(page, f"/{job.pk}/change/")

    @tag("lengthy")
    @with_handler
    def test_actions_on_periodic_jobs_are_logged(self):
        self.client.post(ADD, filled())
        self.client.post(page("sync"), filled(every="90"))
        for action in ("run_now", "pause", "resume"):
            self.client.post(LIST, {"action": action, "_selected_action": ["sync"]})
        self.assertContains(self.client.get(LOG), f'"{page("sync")}">sync</a></td>', count=5)
        delete = reverse("admin:nobroker_schedule_delete", args=["sync"])
        self.client.post(delete, {"post": "yes"})
        done = [row["line"].what.split()[0] for row in self.rows()]
        self.assertEqual(
            done, ["Deleted.", "Resumed.", "Paused.", "Enqueued.", "Changed", "Added."]
        )

    def test_log_can_be_filtered_by_user(self):
        self.client.post(PAUSE)
        ada = staff("view_job", "retry_job", name="ada")
        self.client.force_login(ada)
        self.answer(self.ask("retry", dead()))
        self.assertEqual(len(self.rows()), 2)
        [row] = self.rows(user=ada.pk)
        self.assertEqual(row["user"], ada)

    def test_log_works_with_non_integer_user_keys(self):
        for field, pk in ((UUIDField(), uuid4()), (CharField(), "007")):
            with self.subTest(pk=pk), mock.patch.object(User._meta, "pk", field):
                self.assertEqual(action_log._user_id(str(pk)), pk)
                self.assertIsNone(action_log._user_id(""))
                self.assertIsNone(action_log._user_id("\0"))

    @tag("lengthy")
    def test_older_entries_are_on_the_next_page(self):
        jobs = dead(7)
        self.answer(self.ask("retry", jobs))
        seen, query = [], "each=yes"
        with mock.patch.object(action_log, "LINES", 3):
            while query:
                page = self.client.get(f"{LOG}?{query}")
                seen += [row["line"].entry.object_id for row in page.context["rows"]]
                query = page.context["older"]
        self.assertEqual(sorted(seen), sorted(str(job.pk) for job in jobs))

    @tag("lengthy")
    def test_long_group_of_entries_continues_on_the_next_page(self):
        self.answer(self.ask("retry", dead(7)))
        with mock.patch.object(action_log, "MOST_READ", 5):
            page = self.client.get(LOG)
            self.assertContains(page, "and 2+ more")
            [rest] = self.client.get(f"{LOG}?{page.context['older']}").context["rows"]
        self.assertEqual(rest["line"].count, 2)

    @tag("lengthy")
    def test_invalid_query_parameters_are_ignored(self):
        self.assertContains(self.client.get(LOG), "No activity has been")
        for word in ("-1", "abc", "9" * 99, "\0"):
            for name in ("before", "user"):
                self.assertEqual(self.client.get(LOG, {name: word}).status_code, 200)

    @override_settings(USE_TZ=False)
    def test_log_works_without_use_tz(self):
        self.client.post(PAUSE)
        self.assertEqual(len(self.rows()), 1)

    @tag("lengthy")
    def test_row_content_is_escaped(self):
        self.client.force_login(User.objects.create_superuser(EVIL))
        self.answer(self.ask("retry", dead(job_id=EVIL)))
        page = self.client.get(LOG)
        self.assertContains(page, "&lt;script&gt;")
        self.assertNotContains(page, "<script>alert")

    def test_log_requires_the_view_permission(self):
        Queue().enqueue({})
        self.client.force_login(staff("retry_job"))
        self.assertEqual(self.client.get(LOG).status_code, 403)

    @tag("lengthy")
    def test_query_count_does_not_grow_with_entries(self):
        self.client.post(PAUSE)
        self.client.get(LOG)
        self.answer(self.ask("retry", dead(9)))
        with self.assertNumQueries(4 + BAR_QUERIES):
            self.client.get(LOG)
