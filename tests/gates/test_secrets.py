"""A key with a credential is stored as it is, and masked wherever it is shown."""

import json
import re
from unittest import mock

from django.apps import apps
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.db.models import QuerySet
from django.db.models.signals import post_migrate
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Job, Limit, Queue, Rate, Snooze, Unique, task, transitions
from django_nobroker.models import KeyControl, Ticket
from django_nobroker.testing import run_due
from tests.support.admin.users import staff
from tests.support.admin_pages import JOBS
from tests.support.commands import as_json, nobroker

from .base import admit

SECRET = "8b2d55e34f9a77c1"
URL = "https://shop.example/hook?access_token="


@task(rate=[Rate(1, per=3600), Rate(1, per=3600, key="ledger")])
def book():
    pass


class SecretTests(TestCase):
    def setUp(self):
        payloads = [URL + "0" * 16, URL + SECRET, URL + SECRET]
        *_, self.job = Queue().enqueue_many(payloads, limit=Limit(1, key="hook:{payload}"))
        self.gate = f"limit:hook:{URL}{SECRET}"
        admit()

    def assert_hidden(self, text):
        self.assertNotIn(SECRET, text)
        self.assertNotIn(SECRET.encode().hex(), text)

    def link_to_key(self, job_page, listing):
        return re.search(rf"{listing}[0-9a-f]+/", job_page)[0]

    def test_stored_key_is_that_of_earlier_releases(self):
        self.assertEqual(Ticket.objects.get(job=self.job.id).gate, self.gate)

    @tag("lengthy")
    def test_commands_mask_the_key_and_accept_it_masked(self):
        self.assert_hidden(nobroker("keys"))
        [key] = [row["key"] for row in as_json("keys") if row["waiters"]]
        for name in (key, key.removeprefix("limit:")):
            self.assert_hidden(nobroker("keys", "--pause", name))
        self.assertEqual(KeyControl.objects.exclude(paused_until=None).get().gate, self.gate)
        self.assert_hidden(nobroker("show", str(self.job.id)))

    @tag("lengthy")
    def test_pages_and_their_links_mask_the_key(self):
        user = User.objects.create_user("ann", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=["view_job", "pause_key"]))
        self.client.force_login(user)
        page = self.client.get(reverse("admin:nobroker_job_change", args=[self.job.id])).text
        self.assert_hidden(page)
        listing = reverse("admin:nobroker_job_gates")
        link = self.link_to_key(page, listing)
        self.assert_hidden(self.client.post(link, {"action": "pause"}, follow=True).text)
        self.assertEqual(KeyControl.objects.exclude(paused_until=None).get().gate, self.gate)
        self.assert_hidden(self.client.get(listing).text)
        self.assert_hidden(self.client.get(reverse("admin:index")).text)
        self.assertNotContains(self.client.get(listing, {"q": SECRET[:4]}), link)


class RepeatedSecretTests(SecretTests):
    """The key repeats a password, which only the job's other argument gives away."""

    def setUp(self):
        payloads = [
            {"dsn": f"scott/{one}@orcl", "password": one} for one in ("0" * 16, SECRET, SECRET)
        ]
        *_, self.job = Queue().enqueue_many(payloads, limit=Limit(1, key="db:{dsn}"))
        self.gate = f"limit:db:scott/{SECRET}@orcl"
        admit()

    def link_to_key(self, job_page, listing):
        rows = self.client.get(listing).context["rows"]
        [gate] = [row["gate"] for row in rows if row["gate"].waiters]
        return f"{listing}{gate.slug}/"

    def test_editor_refuses_to_change_the_password(self):
        self.client.force_login(User.objects.create_superuser("root"))
        url = reverse("admin:nobroker_job_payload", args=[self.job.id])
        payload = '{"dsn": "scott/replaced-one@orcl", "password": "replaced-one"}'
        data = {"payload": payload, "seen": self.client.get(url).context["edit"].seen, "save": ""}
        self.assertContains(self.client.post(url, data), "is repeated in the key of a gate")


class DeletedJobsTests(TestCase):
    """A pause or a count outlives the jobs that tell where the key's secret is."""

    KEY = f"db:scott/{SECRET}@orcl"

    def setUp(self):
        self.client.force_login(staff("view_job", "pause_key"))
        payload = {"dsn": f"scott/{SECRET}@orcl", "password": SECRET}
        Queue().enqueue(payload, limit=Limit(1, key="db:{dsn}"))
        admit()
        [self.shown] = [row["key"] for row in as_json("keys")]
        self.link = f"{JOBS}gates/{self.shown.encode().hex()}/"

    def assert_stays_masked(self):
        Job.objects.all().delete()
        admit()
        self.assertEqual([row["key"] for row in as_json("keys")], [self.shown])
        self.client.post(self.link, {"action": "pause"})
        self.assertEqual(KeyControl.objects.get().paused_until.year, 9000)
        urls = [self.link, *(f"{JOBS}{page}/" for page in ("gates", "overview", "log"))]
        texts = [self.client.get(url).text.replace("<wbr>", "") for url in urls]
        for text in (*texts, str([*LogEntry.objects.values()]), str(KeyControl.objects.get())):
            self.assertIn("db:scott/", text)
            self.assertNotRegex(text, f"{SECRET}|{SECRET.encode().hex()}")

    def test_paused_key_stays_masked(self):
        transitions.pause_key("default", self.KEY)
        self.assert_stays_masked()

    def test_resized_key_stays_masked(self):
        transitions.resize_key("default", self.KEY, 2)
        self.assert_stays_masked()

    def test_key_that_a_job_has_paused_stays_masked(self):
        def handler(job):
            raise Snooze(3600, pause=self.KEY)

        run_due("default", handler)
        self.assert_stays_masked()

    def test_key_of_an_older_release_stays_masked_after_migrate(self):
        KeyControl.objects.update(override=2)
        config = apps.get_app_config("nobroker")
        post_migrate.send(config, app_config=config, using="default", plan=[], verbosity=0)
        self.assert_stays_masked()

    def test_unknown_task_stores_only_its_named_secrets(self):
        payload = {"args": ["db:scott"], "kwargs": {"password": SECRET}}
        QuerySet.update(Job.objects.all(), task="absent.sync", payload_text=json.dumps(payload))
        transitions.resize_key("default", self.KEY, 2)
        self.assert_stays_masked()

    def test_old_link_to_an_unused_key_does_not_unmask_it(self):
        Job.objects.all().delete()
        admit()
        page = self.client.get(self.link).text.replace("<wbr>", "")
        self.assertIn("db:scott/", page)
        self.assertNotIn(SECRET, page)

    def test_key_without_a_secret_stays_readable(self):
        Queue().enqueue(
            {"repo": "acme/site@v1.2", "password": SECRET}, limit=Limit(1, key="{repo}")
        )
        transitions.pause_key("default", "acme/site@v1.2")
        Job.objects.all().delete()
        self.assertIn("limit:acme/site@v1.2", [row["key"] for row in as_json("keys")])


class LeftoverTests(TestCase):
    """Tickets and reserved slots outlive the jobs that tell where the key's secret is."""

    GATES = (
        {"limit": Limit(1, key="db:{dsn}")},
        {"rate": Rate(1, per=3600, key="db:{dsn}")},
        {"unique": Unique(key="db:{dsn}")},
        {"ordered": "db:{dsn}"},
    )

    def setUp(self):
        self.client.force_login(staff("view_job"))

    def enqueue(self):
        payload = {"dsn": f"scott/{SECRET}@orcl", "password": SECRET}
        return [Queue().enqueue(payload, **gate).id for gate in self.GATES]

    def assert_listed(self, count):
        keys = as_json("keys")
        page = self.client.get(f"{JOBS}gates/")
        self.assertNotRegex(
            page.text.replace("<wbr>", "") + str(keys), f"{SECRET}|{SECRET.encode().hex()}"
        )
        self.assertEqual((len(keys), len(page.context["rows"])), (count, count))

    def test_older_job_masks_the_key_of_one_that_was_just_deleted(self):
        self.enqueue()
        Job.objects.filter(pk__in=self.enqueue()).delete()
        self.assert_listed(4)

    def test_keys_of_deleted_waiting_jobs_are_not_listed(self):
        self.enqueue()
        admit()
        Job.objects.all().delete()
        self.assert_listed(0)

    def test_keys_of_deleted_running_jobs_are_not_listed(self):
        self.enqueue()
        Queue().lease(4)
        Job.objects.all().delete()
        admit()
        self.assert_listed(0)

    def test_rate_is_listed_while_it_has_a_job(self):
        self.enqueue()
        for job in Queue().lease(4):
            Queue().ack(job)
        admit()
        self.assert_listed(1)
        Job.objects.all().delete()
        admit()
        self.assert_listed(0)
        self.enqueue()
        self.assert_listed(4)

    def test_fixed_keys_stay_listed(self):
        book.enqueue()
        Queue().lease()
        Job.objects.all().delete()
        admit()
        self.assert_listed(2)

    @mock.patch("django_nobroker.admin.gates.PAGE_SIZE", 1)
    def test_page_does_not_deny_a_key_in_use_behind_those_that_it_leaves_out(self):
        Queue().enqueue("deleted", rate=Rate(1, per=3600, key="a"))
        Queue().lease()
        Job.objects.all().delete()
        Queue().enqueue("waiting", rate=Rate(1, per=3600, key="b"))
        admit()
        page = self.client.get(f"{JOBS}gates/")
        self.assertContains(page, "Search to find others.")
        self.assertNotContains(page, "No keys in use")
