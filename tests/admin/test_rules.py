"""Walks all URLs and forms for three of the admin's rules. `test_counts` has the fourth."""

import json
import sqlite3
from contextlib import closing, contextmanager
from unittest import mock, skipUnless

from django.apps import apps
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType
from django.db import connection, transaction
from django.test import Client, TestCase, TransactionTestCase, tag

from django_nobroker import Batch, Job, Limit, Queue, Unique, schedule, transitions
from django_nobroker.models import KeyControl, QueueControl, Schedule, Step, Ticket
from tests.gates.base import admit
from tests.support.admin.users import staff
from tests.support.admin.walking import clicks, every_url, stop_one
from tests.support.admin_pages import JOBS, LETTERS
from tests.support.rows import HOUR, alter
from tests.task_samples import add

# Nothing about it looks generated, so only the payload tells that it is a secret.
PASSWORD = "open-sesame"


class Site:
    """Something for each page to show."""

    def setUp(self):
        self.root = User.objects.create_superuser("root")
        self.client.force_login(self.root)
        self.batch = Batch(name="report")
        self.job = self.dead({"password": PASSWORD}, batch=self.batch, limit=Limit(1, key="erp"))
        Queue("mail").enqueue(None, after=self.batch)
        alter(Queue().enqueue({"args": [1, 2], "kwargs": {}}, delay=HOUR), task=add.module_path)
        schedule("report", add, args=[1, 2], every=HOUR, overlap=True)
        Queue("mail").pause(600)

    def dead(self, payload, **options):
        queue = Queue("imports", max_attempts=1)
        queue.enqueue(payload, **options)
        admit()
        job = queue.lease_one()
        queue.nack(job, error=OSError(f"{PASSWORD} was refused"))
        return job

    def urls(self, job=None):
        return every_url(job=job or self.job, batch=self.batch, task=add.module_path, queue="mail")


@tag("exhaustive")
class SecretTests(Site, TestCase):
    def setUp(self):
        super().setUp()
        self.viewer = Client()
        self.viewer.force_login(staff("view_job"))

    def gates(self, name):
        key = f"{name}:{{note}}"
        # A job can't have both.
        other = {"ordered": key} if name == "small" else {"unique": Unique(key=key)}
        return {"limit": Limit(1, key=key), **other}

    def repeating(self, name, padding=""):
        payload = {"password": PASSWORD, "note": f"use {PASSWORD}", "text": padding}
        names = {"job_id": f"{name}/{PASSWORD}", "subject": f"user {PASSWORD}"}
        job = self.dead(payload, **names, **self.gates(name))
        text = json.dumps({"note": PASSWORD})
        alter(job, metadata_text=text, result=text, progress_note=PASSWORD)
        Step.objects.create(job=job, name=f"try {PASSWORD}", kind="message", value=text)
        return job

    def key_urls(self):
        """Return the pages of all keys, by the names that the list shows."""
        rows = self.viewer.get(f"{JOBS}gates/").context["rows"]
        return {f"{JOBS}gates/{row['gate'].slug}/" for row in rows}

    def edit(self, job):
        url = f"{JOBS}{job.pk}/payload/"
        seen = self.client.get(url).context["edit"].seen
        data = {"payload": '{"password": "new"}', "seen": seen, "checkpoints": "keep", "save": ""}
        self.client.post(url, data)

    def assert_hidden(self, urls):
        for url in urls:
            with self.subTest(url):
                page = self.viewer.get(url)
                self.assertNotIn(PASSWORD, page.text)
                # The URL of a key has its name in hexadecimal.
                self.assertNotIn(PASSWORD.encode().hex(), page.text)
                for click in clicks(page) if url in (JOBS, LETTERS) else ():
                    question = self.viewer.post(click.url, click.data)
                    [download] = clicks(question)
                    file = self.viewer.post(download.url, download.data)
                    self.assertIn("attachment", file["Content-Disposition"])
                    self.assertNotIn(PASSWORD, question.text + file.text)

    def test_repeated_password_is_on_no_page_before_or_after_an_edit(self):
        jobs = [self.job, self.repeating("small"), self.repeating("large", "x " * 20_000)]
        # A dead job holds no slot, so its keys are listed only while another job waits there.
        for name, job in zip(("small", "large"), jobs[1:], strict=True):
            Queue("mail").enqueue(job.payload, **self.gates(name))
        admit()
        urls = {url for job in jobs for url in self.urls(job)} | self.key_urls()
        kinds = Ticket.objects.filter(gate__contains=PASSWORD).values_list("kind", flat=True)
        self.assertEqual(len(set(kinds)), 3)
        self.assert_hidden(urls)
        for job in jobs:
            self.client.post(f"{JOBS}{job.pk}/do/priority/", {"priority": 1})
            self.edit(job)
        self.assertEqual(Job.objects.get(pk=self.job.pk).payload, {"password": "new"})
        self.assert_hidden(urls)
        self.assertNotIn(PASSWORD, str([*LogEntry.objects.values()]))


@contextmanager
def undone():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def stored():
    models = (Job, Step, Schedule, QueueControl, KeyControl, LogEntry)
    rows = [[*model.objects.order_by("pk").values()] for model in models]
    # A refused "Run now" has counted up the revision, to lock its row.
    return [[row | {"revision": None} for row in table] for table in rows]


@tag("exhaustive")
class ClickTests(Site, TestCase):
    def changing(self, page, depth=2):
        """Yield the clicks that change something, on a page or on the confirmations behind it."""
        for click in clicks(page):
            # Many pages have the same button, and each list has the same actions.
            key = click.label, click.url.partition("?")[0], depth, click.data.get("action")
            # Django's own action asks the router, which the suite forbids.
            if key in self.tried or click.label == "delete_selected":
                continue
            self.tried.append(key)
            if "timeout" in click.data:
                click.data["timeout"] = ["7"]
            before = stored()
            with undone():
                answer = self.client.post(click.url, click.data)
                has_changed = stored() != before
            self.client.cookies.pop("messages", None)
            if has_changed:
                yield click
            elif depth and answer.status_code == 200 and hasattr(answer, "template_name"):
                yield from self.changing(answer, depth - 1)

    def assert_acts_once(self, click, second):
        self.client.post(click.url, click.data)
        self.client.cookies.pop("messages", None)
        before = stored()
        answer = second.post(click.url, click.data, follow=True)
        self.assertEqual(stored(), before)
        self.assertRegex(answer.text, 'class="messagelist"|class="errornote"')

    def assert_needs_login(self, click):
        before, late = stored(), Client()
        login = late.post(click.url, click.data, follow=True)
        self.assertContains(login, "Nothing was done because your login had expired.")
        late.force_login(self.root)
        page = late.get(login.context["next"], follow=True)
        [message] = page.context["messages"]
        self.assertIn("your login had expired", str(message))
        self.assertEqual(stored(), before)

    def test_each_form_acts_once_and_says_when_it_does_nothing(self):
        stopping, self.tried, labels = stop_one(), [], set()
        transitions.resize_key("default", "erp", 3)
        colleague = Client()
        colleague.force_login(User.objects.create_superuser("bob"))
        waiting = Job.objects.get(task=add.module_path)
        others = [f"{JOBS}{job.pk}/change/" for job in (stopping, waiting)]
        for url in self.urls() + others:
            page = self.client.get(url)
            self.client.cookies.pop("messages", None)
            for click in self.changing(page) if hasattr(page, "template_name") else ():
                labels.add(click.label)
                with self.subTest(url=click.url, button=click.label):
                    with undone():
                        self.assert_acts_once(click, colleague)
                    with undone():
                        self.assert_needs_login(click)
        self.assertLessEqual({"Pause", "Run now", "Save and retry", "Discard the job"}, labels)


@tag("exhaustive")
@skipUnless(connection.vendor == "sqlite", "Only SQLite has one lock for all writers.")
class LockTests(Site, TransactionTestCase):
    def test_every_page_opens_while_another_connection_has_the_write_lock(self):
        stop_one()
        # `migrate` creates these, but the suite's flush doesn't.
        ContentType.objects.clear_cache()
        ContentType.objects.get_for_models(*apps.get_models())
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        self.enterContext(mock.patch.object(connection, "transaction_mode", "IMMEDIATE"))
        connection.cursor().execute("PRAGMA busy_timeout = 0")
        self.addCleanup(connection.close)
        with closing(sqlite3.connect(connection.settings_dict["NAME"])) as job:
            job.execute("BEGIN IMMEDIATE")
            for url in self.urls():
                with self.subTest(url):
                    self.assertLess(self.client.get(url).status_code, 500)
            [preview] = clicks(self.client.get(f"{JOBS}{self.job.pk}/payload/"))
            self.assertContains(self.client.post(preview.url, preview.data), "Review changes")

    def test_request_that_writes_is_still_atomic(self):
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        failing = mock.patch("django_nobroker.admin.queues.redirect", side_effect=OSError)
        with failing, self.assertRaises(OSError), self.assertLogs("django.request"):
            self.client.post("/admin/nobroker/queuecontrol/default/pause/")
        self.assertEqual([pause.queue for pause in QueueControl.objects.all()], ["mail"])
