"""A key with a credential is stored as it is, and masked wherever it is shown."""

import re

from django.contrib.auth.models import Permission, User
from django.test import TestCase
from django.urls import reverse

from django_nobroker import Limit, Queue
from django_nobroker.models import KeyControl, Ticket
from tests.support.commands import as_json, nobroker

from .base import admit

SECRET = "8b2d55e34f9a77c1"
URL = "https://shop.example/hook?access_token="


class SecretTests(TestCase):
    def setUp(self):
        payloads = [URL + "0" * 16, URL + SECRET, URL + SECRET]
        *_, self.job = Queue().enqueue_many(payloads, limit=Limit(1, key="hook:{payload}"))
        self.gate = f"limit:hook:{URL}{SECRET}"
        admit()

    def assert_hidden(self, text):
        self.assertNotIn(SECRET, text)
        self.assertNotIn(SECRET.encode().hex(), text)

    def test_stored_key_is_that_of_earlier_releases(self):
        self.assertEqual(Ticket.objects.get(job=self.job.id).gate, self.gate)

    def test_commands_mask_the_key_and_accept_it_masked(self):
        self.assert_hidden(nobroker("keys"))
        [key] = [row["key"] for row in as_json("keys") if row["waiters"]]
        for name in (key, key.removeprefix("limit:")):
            self.assert_hidden(nobroker("keys", "--pause", name))
        self.assertEqual(KeyControl.objects.exclude(paused_until=None).get().gate, self.gate)
        self.assert_hidden(nobroker("show", str(self.job.id)))

    def test_pages_and_their_links_mask_the_key(self):
        user = User.objects.create_user("ann", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=["view_job", "pause_key"]))
        self.client.force_login(user)
        page = self.client.get(reverse("admin:nobroker_job_change", args=[self.job.id])).text
        self.assert_hidden(page)
        listing = reverse("admin:nobroker_job_gates")
        link = re.search(rf"{listing}[0-9a-f]+/", page)[0]
        self.assert_hidden(self.client.post(link, {"action": "pause"}, follow=True).text)
        self.assertEqual(KeyControl.objects.exclude(paused_until=None).get().gate, self.gate)
        self.assert_hidden(self.client.get(listing).text)
        self.assert_hidden(self.client.get(reverse("admin:index")).text)
        self.assertNotContains(self.client.get(listing, {"q": SECRET[:4]}), link)
