"""A customer deletes her account in every state of an import."""

import threading
from contextlib import contextmanager
from pathlib import Path
from unittest import mock
from uuid import uuid4

from django.conf import settings
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import modify_settings, override_settings

from django_nobroker import Batch, Job, Reject, send
from django_nobroker.testing import run_due
from django_nobroker.transitions import resume_key
from testproject import settings as project
from testproject.shop.imports import directory, tasks
from testproject.shop.models import Contact, Upload
from testproject.shop.ordering import place_order
from tests.shop.leaving import job_logs, mail_server, tables_with
from tests.shop.scene import Shop
from tests.shop.test_pages import FORM
from tests.support import DEADLINE
from tests.support.work import Background, worker

from .stage import PATIENCE, PHONE, BrowserTestCase

ADDRESS = "berta@customers.example"
# Her name is in her address, her file's name and her contacts, so one search finds them all.
CONTACTS = b"email\nmum@berta.example\ndad@berta.example\n"


def work(**options):
    return run_due(ignore_rates=True, **options)


@modify_settings(MIDDLEWARE={"remove": "tests.browser.stage.strict"})
@override_settings(MANAGERS=project.MANAGERS)
class LeavingTests(Shop, BrowserTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(job_logs())
        self.enterContext(self.warehouse())
        self.mail = self.enterContext(mail_server())
        self.lookup = self.enterContext(mock.patch.object(directory, "find_company"))
        self.lookup.return_value = "Acme"
        context = self.chromium.new_context(viewport=PHONE)
        self.addCleanup(context.close)
        context.set_default_timeout(PATIENCE)
        self.page = context.new_page()
        self.watch(self.page)

    def test_mail_server_accepts(self):
        self.leave_in_every_state()
        self.assertIn(ADDRESS, self.mail.accepted)

    def test_mail_server_refuses(self):
        self.mail.refused = {ADDRESS}
        self.leave_in_every_state()
        self.assertEqual({*self.mail.accepted}, {"manager@orchard.example"})

    def leave_in_every_state(self):
        states = [
            ("Importing", self.waiting),
            ("Importing", self.half_read),
            ("Importing", self.paused),
            ("Review", self.in_review),
            ("Review", self.lookups_dead),
            ("Review", self.just_decided),
            ("Approved", self.approved),
            ("Rejected", self.rejected),
            ("Expired", self.expired),
            ("Cancelled", self.just_cancelled),
            ("Refused", self.refused),
            ("Stopped", self.stopped),
        ]
        self.assertEqual({label for label, _ in states}, {*Upload.Status.labels})
        for label, reach in states:
            with self.subTest(reach.__name__):
                reach(self.start_import())
                self.assertEqual(Upload.objects.get().get_status_display(), label)
                self.leave()
                self.assert_nothing_is_left()

    def test_lookup_is_under_way(self):
        self.start_import()
        with self.running_until_she_has_left() as hold:

            def refuse(email):
                hold()
                raise OSError(f"Can't look up {email}.")

            self.lookup.side_effect = refuse
        self.assert_nothing_is_left()

    def test_mail_is_under_way_and_then_refused(self):
        self.mail.refused = {ADDRESS}
        self.start_import()
        with self.running_until_she_has_left() as hold:
            self.mail.meanwhile = hold
        self.assert_nothing_is_left()

    @contextmanager
    def running_until_she_has_left(self):
        """Yield a function to install. Then run a worker, and leave while a job is inside it."""
        is_held, has_left = threading.Event(), threading.Event()

        def hold():
            is_held.set()
            has_left.wait(DEADLINE)

        yield hold
        with Background(worker(None, None, burst=False)):
            try:
                self.assertTrue(is_held.wait(DEADLINE))
                self.leave()
            finally:
                has_left.set()

    def start_import(self):
        """Sign up, order and upload a file. The order's jobs and the welcome have had a try."""
        self.client.cookies.clear()
        self.client.post("/signup/", FORM | {"username": "berta", "email": ADDRESS})
        user = User.objects.get()
        place_order(user, {}, uuid4())
        work()
        trace = "nobroker_job" if self.mail.refused else "nobroker_log"
        self.assertIn(trace, tables_with("berta"))
        self.page.context.add_cookies([self.session_of(user)])
        self.client.post("/uploads/", {"file": SimpleUploadedFile("berta.csv", CONTACTS)})
        return Upload.objects.get()

    def leave(self):
        self.page.goto(f"{self.live_server_url}/leave/")
        self.page.get_by_role("button", name="Delete my account").click()
        self.see(self.page.get_by_role("link", name="Log in", exact=True)).to_be_visible()

    def assert_nothing_is_left(self):
        self.assertEqual(tables_with("berta"), [])
        self.assertEqual([*Path(settings.MEDIA_ROOT).parent.rglob("*.csv")], [])
        self.assertEqual(work(skip_delays=True).failed, 0)
        self.assertEqual([*Job.objects.exclude(state__in=["done", "cancelled"])], [])
        self.assertEqual(tables_with("berta"), [])

    def waiting(self, upload):
        pass

    def half_read(self, upload):
        with mock.patch.multiple(tasks, CHUNK_SIZE=1, CHUNKS_PER_TURN=1):
            worker(max_jobs=1).run()
        self.assertEqual(Contact.objects.count(), 1)

    def paused(self, upload):
        answers = ["Acme", directory.TooManyRequests(3600)]
        with mock.patch.object(directory, "find_company", side_effect=answers):
            work()
        # End the pause, which would hold up the next import.
        self.addCleanup(cache.clear)
        resume_key("default", "directory")

    def in_review(self, upload):
        work()

    def lookups_dead(self, upload):
        with mock.patch.object(directory, "find_company", side_effect=Reject("mum@berta.example")):
            work()

    def just_decided(self, upload, approved=True):
        work()
        self.assertEqual(send(Job.objects.about(upload), "approval", approved), 1)

    def approved(self, upload):
        self.just_decided(upload)
        work()

    def rejected(self, upload):
        self.just_decided(upload, approved=False)
        work()

    def expired(self, upload):
        work(time_out=True)

    def just_cancelled(self, upload):
        self.client.post(f"{upload.get_absolute_url()}cancel/")

    def refused(self, upload):
        Path(upload.file.path).write_text("berta\n")
        work()

    def stopped(self, upload):
        Batch.about(upload)[0].cancel()
        work()
