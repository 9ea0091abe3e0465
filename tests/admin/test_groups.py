"""The dead letters in groups: counted right, linked to their lists, and escaped."""

from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker.admin.changelist import groups, scanning
from tests.support.admin.actions import URL
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES

from .letters import EVIL, dead


class GroupTests(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def groups(self, **query):
        return self.client.get(URL, query).context["groups"]

    def test_groups_by_task_and_error_are_sorted_by_size(self):
        dead(task="shop.pay")
        first, *_, last = dead(3)
        dead(task="shop.pay", error_class="KeyError")
        groups = self.groups()
        self.assertEqual([group.count for group in groups], [3, 1, 1])
        self.assertEqual((groups[0].first, groups[0].last), (first.finished_at, last.finished_at))

    @tag("lengthy")
    def test_each_group_links_to_its_jobs(self):
        dead(2, task="shop.pay?&=")
        dead(3, error_class="")
        dead(4, queue="sync")
        listing = reverse("admin:nobroker_deadletter_changelist")
        for group in self.groups():
            with self.subTest(group=group):
                opened = self.client.get(f"{listing}?{group.query}")
                self.assertEqual(opened.context["cl"].result_count, group.count)

    def test_each_group_shows_its_cause(self):
        dead(last_error="ValueError: no such order")
        dead(last_error="ValueError: no such order")
        response = self.client.get(URL)
        self.assertContains(
            response, '<span class="nobroker-sample"><strong>no such order</strong>'
        )

    def test_sample_message_is_masked(self):
        dead(payload_text='{"password": "hunter2"}', last_error="hunter2 was refused")
        self.client.force_login(staff("view_job"))
        response = self.client.get(URL)
        self.assertContains(response, "was refused")
        self.assertNotContains(response, "hunter2")

    @tag("exhaustive")
    def test_retry_button_applies_only_to_its_group(self):
        dead(2, error_class="KeyError")
        dead(3, queue="sync")
        [group] = [group for group in self.groups() if group.error_class == "KeyError"]
        self.assertContains(self.client.get(URL), "Retry all…")
        listing = reverse("admin:nobroker_deadletter_changelist")
        asked = {"action": "retry", "index": 0, "select_across": 1}
        question = self.client.post(
            f"{listing}?{group.query}", {**asked, "_selected_action": group.newest}
        )
        self.assertContains(question, "Retry 2 jobs?")
        self.assertContains(question, "<dd>KeyError<")
        self.assertContains(question, "nobroker-arguments", count=2)
        self.client.force_login(staff("view_job"))
        self.assertNotContains(self.client.get(URL), "Retry all…")

    def test_no_dead_letters_give_no_groups(self):
        self.assertEqual(self.groups(), [])

    @tag("lengthy")
    def test_page_groups_the_newest_and_shows_the_total(self):
        dead(5)
        with mock.patch.object(groups, "MOST_LETTERS", 3):
            self.assertContains(self.client.get(URL), "the newest 3 of 5 dead letters")
            self.assertEqual(self.groups()[0].count, 3)
            self.assertEqual(self.groups(depth="all")[0].count, 5)

    @tag("lengthy")
    @mock.patch.object(scanning, "LOOKED_THROUGH", 3)
    def test_list_of_a_group_covers_as_many_jobs_as_the_page(self):
        dead(5)
        [group] = self.groups()
        self.assertEqual(group.count, 5)
        listing = self.client.get(
            f"{reverse('admin:nobroker_deadletter_changelist')}?{group.query}"
        )
        self.assertEqual(listing.context["cl"].result_count, 5)

    def test_row_content_is_escaped(self):
        dead(task=EVIL, error_class=EVIL)
        self.assertNotContains(self.client.get(URL), "<script>alert")

    def test_page_requires_the_view_permission(self):
        self.client.force_login(staff("retry_job"))
        self.assertEqual(self.client.get(URL).status_code, 403)

    @tag("exhaustive")
    def test_query_count_does_not_grow_with_groups(self):
        self.client.get(URL)
        for place in range(20):
            dead(error_class=f"Error{place}")
        with self.assertNumQueries(14 + BAR_QUERIES):
            self.client.get(URL)
