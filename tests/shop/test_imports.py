"""The import of contacts, from the upload to the manager's decision."""

import time
from unittest import mock, skipUnless

from django.contrib.auth.models import Permission
from django.core import mail
from django.core.cache import cache
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import Client, TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Batch, Job
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due, run_interrupted
from testproject import settings as project
from testproject.shop.imports import directory
from testproject.shop.models import Upload
from tests.shop.scene import Shop

EMAILS = ["ann@acme.example", "bob@initech.example", "eve@"]


@skipUnless(SUPPORTED, "needs a tasks framework")
@override_settings(MANAGERS=project.MANAGERS)
class ImportTests(Shop, TestCase):
    def setUp(self):
        super().setUp()
        self.directory = self.enterContext(self.warehouse())
        self.client.force_login(self.customer())
        self.manager, manager = Client(), self.customer("mia")
        manager.user_permissions.add(Permission.objects.get(codename="approve_upload"))
        self.manager.force_login(manager)

    def upload(self, emails=EMAILS, header="\ufeffemail"):
        file = SimpleUploadedFile("contacts.csv", "\r\n".join([header, *emails]).encode())
        self.url = self.client.post(reverse("upload-create"), {"file": file}).url
        return Upload.objects.latest("pk")

    def run_jobs(self, **options):
        run_due(ignore_rates=True, skip_delays=True, **options)
        return Upload.objects.latest("pk").status

    @tag("exhaustive")
    def test_approval(self):
        upload = self.upload()
        run_interrupted(ignore_rates=True)
        companies = upload.contacts.order_by("pk").values_list("company", flat=True)
        self.assertEqual(list(companies), ["Acme", "Initech", ""])
        self.assertContains(self.client.get(self.url), "4 of 4 jobs done")
        self.assertContains(self.manager.get(self.url), "Approve")
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.manager.post(f"{self.url}decide/", {"reject": ""})
        self.assertEqual(self.run_jobs(), "APPROVED")
        self.assertContains(self.client.get(self.url), "Reviewed by mia")
        recipients = [message.to for message in mail.outbox]
        self.assertEqual(recipients, [["ada@customers.example"], ["manager@orchard.example"]])
        self.assertIn("2 of 3 contacts", mail.outbox[0].body)

    @tag("exhaustive")
    def test_rejection(self):
        self.upload()
        self.assertEqual(self.run_jobs(), "REVIEW")
        self.manager.post(f"{self.url}decide/", {"reject": ""})
        self.assertEqual(self.run_jobs(), "REJECTED")

    @tag("exhaustive")
    def test_decision_after_the_timeout_changes_nothing(self):
        self.upload()
        self.assertEqual(self.run_jobs(time_out=True), "EXPIRED")
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.assertEqual((self.run_jobs(), Upload.objects.get().reviewer), ("EXPIRED", None))

    @tag("exhaustive")
    def test_failed_request_sends_no_decision(self):
        self.upload()
        self.run_jobs()
        failing = mock.patch.object(Upload, "save", side_effect=OSError)
        with failing, self.assertRaises(OSError), self.assertLogs("django.request"):
            self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.assertEqual(self.run_jobs(), "REVIEW")

    @tag("exhaustive")
    def test_cancel_stops_the_rows_and_the_report(self):
        upload = self.upload([f"user{number}@acme.example" for number in range(40)])
        self.work(max_jobs=4)
        self.client.post(f"{self.url}cancel/")
        self.assertEqual((self.run_jobs(), mail.outbox), ("CANCELLED", []))
        self.assertEqual((self.directory.lookups, upload.contacts.count()), (3, 40))
        self.assertContains(self.client.get(self.url), "4 of 41 jobs done, 37 cancelled")

    @tag("exhaustive")
    def test_429_pauses_all_lookups(self):
        upload = self.upload([f"user{number}@acme.example" for number in range(12)])
        refusal = directory.TooManyRequests(3600)
        with mock.patch.object(directory, "find_company", side_effect=refusal) as find:
            run_due(ignore_rates=True)
        self.assertLess(find.call_count, 12)
        self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertEqual(upload.contacts.filter(company="Acme").count(), 12)

    @tag("exhaustive")
    def test_429_is_a_failure_after_ten_minutes_without_a_success(self):
        self.addCleanup(cache.clear)
        cache.set("directory-429", time.time() - 601)
        self.upload(EMAILS[:1])
        with mock.patch.object(directory, "find_company", side_effect=directory.TooManyRequests(1)):
            self.run_jobs()
        self.assertIn("TooManyRequests", Job.objects.dead().get().last_error)
        Job.objects.dead().retry()
        self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertIsNone(cache.get("directory-429"))

    def test_directory_asks_to_come_back_later(self):
        self.directory.lookups = 24
        with self.assertRaises(directory.TooManyRequests) as caught:
            directory.find_company("ann@acme.example")
        self.assertEqual(caught.exception.retry_after, 2)

    @tag("exhaustive")
    def test_skipping_a_hopeless_row_lets_the_report_go_out(self):
        upload = self.upload([*EMAILS, "nobody"])
        self.assertEqual(self.run_jobs(), "IMPORTING")
        self.assertContains(self.client.get(self.url), "4 of 5 jobs done, 1 failed")
        Batch.about(upload)[0].skip()
        self.assertEqual(self.run_jobs(), "REVIEW")

    def test_file_without_the_column_fails_at_once(self):
        upload = self.upload(header="name")
        self.run_jobs()
        self.assertEqual((Job.objects.dead().get().attempts, upload.contacts.count()), (1, 0))

    def test_only_the_owner_cancels_and_only_a_manager_decides(self):
        self.upload()
        stranger = Client()
        stranger.force_login(self.customer("sam"))
        with self.assertLogs("django.request", "WARNING"):
            responses = [
                stranger.get(self.url),
                self.manager.post(f"{self.url}cancel/"),
                self.manager.post(f"{self.url}decide/", {"approve": ""}),
                self.client.post(f"{self.url}decide/", {"approve": ""}),
            ]
        self.assertEqual([response.status_code for response in responses], [404, 404, 404, 403])
