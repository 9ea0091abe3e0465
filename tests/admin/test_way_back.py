"""From a filtered list to a job, and back to the others like it."""

import re
from html import unescape
from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin import DeadLetterAdmin
from tests.support.admin.jobs import page

from .letters import EVIL, dead

LETTERS = reverse("admin:nobroker_deadletter_changelist")
JOBS = reverse("admin:nobroker_job_changelist")


class WayBackTests(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def opened(self, url, job):
        """Return the page of a job, by its link in a list."""
        text = self.client.get(url).content.decode()
        return self.client.get(unescape(re.search(f'href="([^"]+)">#{job.pk}</a>', text)[1]))

    def back(self, response):
        return response.context["tools"][0][0]

    @tag("exhaustive")
    def test_back_link_keeps_filters_after_editing_and_retrying(self):
        [job] = dead(error_class="a&b")
        url = f"{LETTERS}?queue=emails&error=a%26b&task="
        shown = self.opened(url, job)
        self.assertContains(shown, "Back to the filtered list")
        self.assertEqual(self.back(shown), url)
        form = self.client.get(shown.context["payload_url"])
        self.assertEqual(self.back(form), url)
        values = {"payload": "[1]", "seen": form.context["edit"].seen, "retry": "yes"}
        done = self.client.post(form.context["payload_url"], values, follow=True)
        self.assertContains(done, "Payload edited and job retried.")
        self.assertEqual(self.back(done), url)

    @tag("exhaustive")
    def test_back_link_keeps_filters_after_each_action(self):
        job = Queue("emails").enqueue({}, delay=60)
        url = f"{JOBS}?state=delayed&queue=emails"
        shown = self.opened(url, job)
        for name in ("run-now", "cancel", "retry"):
            with self.subTest(action=name):
                addresses = {action.name: url for action, url in shown.context["actions"]}
                shown = self.client.post(addresses[name], {"confirmed": "yes"}, follow=True)
                self.assertEqual(self.back(shown), url)

    @tag("exhaustive")
    def test_discard_redirects_to_the_list_even_if_the_job_is_already_gone(self):
        for url in (f"{LETTERS}?queue=emails", LETTERS):
            [job] = dead()
            actions = {act.name: url for act, url in self.opened(url, job).context["actions"]}
            for _ in range(2):
                gone = self.client.post(actions["discard"], {"confirmed": "yes"})
                self.assertRedirects(gone, url)

    @mock.patch.object(DeadLetterAdmin, "list_per_page", 2)
    def test_emptied_page_shows_the_last_one_with_the_same_filters(self):
        dead(queue="other")
        jobs = dead(4)
        shown = self.client.get(f"{LETTERS}?queue=emails&p=3")
        self.assertCountEqual(shown.context["cl"].result_list, jobs[:2])

    def test_back_link_defaults_to_the_job_list(self):
        [job] = dead()
        self.assertEqual(self.back(self.client.get(page(job))), JOBS)

    @tag("lengthy")
    def test_forged_filters_cannot_redirect_elsewhere(self):
        [job] = dead()
        for text in ("//example.org", "\r\nLocation: x", EVIL, "q=1#@example.org"):
            query = {"_changelist_filters": text, "_changelist": text}
            shown = self.client.get(page(job), query)
            self.assertTrue(self.back(shown).startswith(JOBS))
            self.assertNotContains(shown, "<script>alert")
