"""The import of contacts, from the upload to the manager's decision."""

import io
import time
from importlib import import_module
from pathlib import Path
from unittest import mock, skipUnless
from urllib.error import HTTPError

from django.apps import apps
from django.conf import settings
from django.contrib.auth.models import Permission, User
from django.core import mail
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import connection
from django.test import Client, TestCase, override_settings, tag
from django.urls import reverse
from django.utils.html import escape

from django_nobroker import Batch, Job, Reject
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due, run_interrupted
from testproject import settings as project
from testproject.shop.imports import directory, tasks
from testproject.shop.models import Upload
from tests.shop.leaving import mail_server
from tests.shop.scene import Shop
from tests.shop.spreadsheets import FILES

EMAILS = ["ann@acme.example", "bob@initech.example", "eve@globex.example", "nobody"]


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
        self.assertEqual(list(companies), ["Acme", "Initech", "Globex"])
        self.assertContains(self.client.get(self.url), "4 of 4 jobs done")
        self.assertContains(
            self.client.get(self.url), "Row 5 – email: Enter a valid email address."
        )
        self.assertContains(self.manager.get(reverse("approvals")), self.url)
        self.assertContains(self.manager.get(self.url), "Approve")
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        late = self.manager.post(f"{self.url}decide/", {"reject": ""}, follow=True)
        self.assertContains(late, "Your last click changed nothing")
        self.assertEqual(self.run_jobs(), "APPROVED")
        self.assertContains(self.client.get(self.url), "Reviewed by mia")
        recipients = [message.to for message in mail.outbox]
        owner = ["ada@customers.example"]
        self.assertEqual(recipients, [owner, ["manager@orchard.example"], owner])
        self.assertEqual(mail.outbox[2].subject, "Your import was approved")
        self.assertIn("3 of 3 contacts", mail.outbox[0].body)
        self.assertIn(f"Decide at http://127.0.0.1:8000{self.url}", mail.outbox[1].body)

    @tag("exhaustive")
    def test_rejection(self):
        self.upload()
        self.assertEqual(self.run_jobs(), "REVIEW")
        self.manager.post(f"{self.url}decide/", {"reject": ""})
        self.assertEqual(self.run_jobs(), "REJECTED")
        self.assertEqual(mail.outbox[-1].subject, "Your import was rejected")

    @tag("exhaustive")
    def test_decision_after_the_timeout_changes_nothing(self):
        self.upload()
        self.assertEqual(self.run_jobs(time_out=True), "EXPIRED")
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.assertEqual((self.run_jobs(), Upload.objects.get().reviewer), ("EXPIRED", None))
        self.assertIn("has expired", mail.outbox[-1].subject)

    @tag("lengthy")
    def test_decision_stands_although_its_mail_fails_at_first(self):
        self.upload(EMAILS[:1])
        self.run_jobs()
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        with mock.patch.object(User, "email_user", side_effect=OSError):
            run_due()
        self.assertEqual(Upload.objects.get().status, "APPROVED")
        self.run_jobs()
        [decision] = mail.outbox[2:]
        self.assertEqual(decision.to, ["ada@customers.example"])
        self.assertIn(self.url, decision.body)

    @tag("lengthy")
    def test_refused_mail_holds_up_and_repeats_nothing_else(self):
        addresses = ["ada@customers.example", "manager@orchard.example"]
        for refused, other in (addresses, reversed(addresses)):
            with self.subTest(refused), mail_server() as server:
                server.refused = {refused}
                Job.objects.all().delete()
                self.upload(EMAILS[:1])
                run_due(ignore_rates=True)
                self.assertEqual(Job.objects.exclude(last_error=None).run_now(), 1)
                run_due()
                status = Upload.objects.latest("pk").status
                self.assertEqual((status, server.accepted), ("REVIEW", [other]))

    def test_second_file_with_the_same_name_keeps_it(self):
        self.assertEqual([self.upload().file_name for _ in range(2)], ["contacts.csv"] * 2)

    @tag("lengthy")
    def test_repaired_lookup_no_longer_counts_as_failed(self):
        self.upload(EMAILS[:2])
        with mock.patch.object(directory, "find_company", side_effect=Reject("Down.")):
            self.run_jobs()
        self.assertContains(self.client.get(self.url), "2 lookups failed")
        lookups = Job.objects.filter(task=tasks.enrich.module_path)
        lookups.retry()
        # The directory needn't know the company.
        with mock.patch.object(directory, "find_company", side_effect=["", Reject("Down.")]):
            self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertContains(self.client.get(self.url), "1 lookup failed")
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.run_jobs()
        lookups.exclude(state="done").retry()
        self.assertEqual(self.run_jobs(), "APPROVED")
        self.assertNotContains(self.client.get(self.url), "failed")
        self.assertEqual(len(mail.outbox), 3)

    @tag("lengthy")
    def test_report_says_that_it_is_cut(self):
        for count, notices in [(100, 0), (101, 1)]:
            self.upload(["nobody"] * count)
            self.run_jobs()
            self.assertContains(self.client.get(self.url), "Only the first 100", count=notices)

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
        self.assertEqual((self.directory.lookups, upload.contacts.count()), (3, 0))
        self.assertEqual(Batch.about(upload)[0].progress().cancelled, 37)

    @tag("lengthy")
    def test_batch_that_an_operator_cancels_is_removed_and_cannot_be_retried(self):
        upload = self.upload([f"user{number}@acme.example" for number in range(3)])
        with mock.patch.multiple(tasks, CHUNK_SIZE=1, CHUNKS_PER_TURN=1):
            self.work(max_jobs=1)
        self.assertEqual(upload.contacts.count(), 1)
        [batch] = Batch.about(upload)
        batch.cancel()
        self.assertEqual((self.run_jobs(), upload.contacts.count()), ("STOPPED", 0))
        batch.retry(cancelled=True)
        self.assertEqual((self.run_jobs(), upload.contacts.count()), ("STOPPED", 0))
        self.assertIn("Upload the file again", Job.objects.dead().get().last_error)
        self.assertEqual(mail.outbox, [])

    @tag("lengthy")
    def test_import_whose_reader_dies_is_stopped(self):
        upload = self.upload()
        upload.file.storage.delete(upload.file.name)
        self.assertEqual((self.run_jobs(), mail.outbox), ("STOPPED", []))
        self.assertContains(self.client.get(self.url), "upload the file again")

    @tag("exhaustive")
    def test_small_import_does_not_wait_for_the_lookups_of_a_large_one(self):
        self.upload([f"user{number}@acme.example" for number in range(20)])
        self.client.force_login(self.customer("sam"))
        self.upload(["sam@acme.example"])
        with mock.patch.object(directory, "find_company", return_value="Acme") as find:
            self.run_jobs()
        self.assertIn(mock.call("sam@acme.example"), find.call_args_list[:10])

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
            self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertContains(self.client.get(self.url), "1 of 2 jobs done, 1 failed")
        self.assertIn("1 of the lookups failed.", mail.outbox[0].body)
        self.manager.post(f"{self.url}decide/", {"approve": ""})
        self.assertEqual(self.run_jobs(), "APPROVED")
        self.assertContains(self.client.get(self.url), "1 lookup failed")
        lookup = Job.objects.get(task=tasks.enrich.module_path)
        self.assertIn("TooManyRequests", lookup.failed_attempts.latest("pk").error_class)
        self.upload(EMAILS[:1])
        self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertIsNone(cache.get("directory-429"))

    def test_directory_asks_to_come_back_later(self):
        self.directory.lookups = 24
        with self.assertRaises(directory.TooManyRequests) as caught:
            directory.find_company("ann@acme.example")
        self.assertEqual(caught.exception.retry_after, 2)

    def test_retry_after_zero_still_pauses(self):
        refusal = HTTPError("", 429, "Too Many Requests", {"Retry-After": "0"}, io.BytesIO())
        opening = mock.patch("urllib.request.OpenerDirector.open", side_effect=refusal)
        with opening, self.assertRaises(directory.TooManyRequests) as caught:
            directory.find_company("ann@acme.example")
        self.assertEqual(caught.exception.retry_after, 1)

    @tag("exhaustive")
    def test_hopeless_lookup_does_not_hold_up_the_report(self):
        self.upload(EMAILS[:2])
        with mock.patch.object(directory, "find_company", side_effect=["Acme", *[OSError] * 3]):
            self.assertEqual(self.run_jobs(), "REVIEW")
        self.assertIn("1 of 2 contacts", mail.outbox[0].body)

    @tag("exhaustive")
    def test_each_file_is_imported_or_refused_with_its_reason(self):
        for file in FILES:
            with self.subTest(file.name):
                form = {"file": SimpleUploadedFile(file.name, file.content)}
                url = self.client.post(reverse("upload-create"), form).url
                self.assertEqual(self.run_jobs(), "REFUSED" if file.is_refused else "REVIEW")
                contacts = Upload.objects.latest("pk").contacts.order_by("pk")
                self.assertEqual([contact.email for contact in contacts], file.emails)
                self.assertContains(self.client.get(url), escape(file.reason))
        self.assertFalse(Job.objects.dead().exists())

    def test_double_click_starts_one_import(self):
        url = reverse("upload-create")
        token = self.client.get(url).context["form"]["token"].value()
        for content, count in [
            (b"email\na@b.example", 1),
            (b"email\na@b.example", 1),
            (b"email", 2),
        ]:
            self.client.post(url, {"token": token, "file": SimpleUploadedFile("a.csv", content)})
            self.assertEqual(Upload.objects.count(), count)
        self.assertEqual(Job.objects.filter(task=tasks.read_file.module_path).count(), 2)

    def test_only_the_owner_and_managers_get_the_file(self):
        self.upload()
        self.assertEqual([*Path(settings.MEDIA_ROOT).rglob("*.csv")], [])
        url = f"{self.url}file/"
        for client in (self.client, self.manager):
            self.assertIn(EMAILS[0].encode(), client.get(url).getvalue())
        self.assertEqual(Client().get(url).status_code, 302)
        self.client.force_login(self.customer("sam"))
        self.assertNotContains(self.client.get(reverse("upload-create")), self.url)
        with self.assertLogs("django.request", "WARNING"):
            self.assertEqual(self.client.get(url).status_code, 404)
            self.assertEqual(self.client.get(reverse("approvals")).status_code, 403)

    def test_migration_moves_stored_files_out_of_public_reach(self):
        name = default_storage.save("uploads/old.csv", ContentFile(b"email"))
        upload = Upload.objects.create(owner=self.customer("sam"), file=name)
        migration = import_module(
            "testproject.shop.migrations.0006_private_uploads_and_submissions"
        )
        migration.move_files(apps, mock.Mock(connection=connection))
        self.assertFalse(default_storage.exists(name))
        self.assertEqual(Path(upload.file.path).read_bytes(), b"email")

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
