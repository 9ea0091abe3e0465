"""The guide to imports and exports, with chunks of five rows. The storage is the ledger."""

import shutil
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from contacts import tasks
from contacts.models import Contact, Export, Upload
from django.conf import settings
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from django.test import Client

from django_nobroker import Job, transitions
from django_nobroker.testing import run_interrupted
from tests.docs.bad_day.story import Story

PRIVATE = Path(settings.BASE_DIR) / "private"


def stored():
    """Return the top folder of each stored file."""
    return sorted(path.relative_to(PRIVATE).parts[0] for path in PRIVATE.rglob("*.csv"))


def emails(name, count=12):
    return [f"{number}@{name}.example" for number in range(count)]


def exported(export):
    export.refresh_from_db()
    with export.file.open() as file:
        return [line.partition(",")[0] for line in file.read().decode().splitlines()[1:]]


@contextmanager
def after_chunks(count, function):
    """Call the function once, when a loop has committed that many chunks or, with None, all."""
    pending = [function]
    one_turn = tasks.one_turn

    def interrupted(rows):
        for number, chunk in enumerate(one_turn(rows)):
            if number == count and pending:
                pending.pop()()
            yield chunk
        if count is None and pending:
            pending.pop()()

    with mock.patch.object(tasks, "one_turn", interrupted):
        yield
    if pending:
        raise AssertionError("No loop got that far.")


def fail():
    raise ConnectionError


class Contacts(Story):
    def setUp(self):
        super().setUp()
        self.addCleanup(shutil.rmtree, PRIVATE, ignore_errors=True)
        self.ann = self.user("ann")
        self.client.force_login(self.ann)

    def upload(self, lines=None, owner=None):
        rows = lines or [f"{email},U" for email in emails("ann")]
        file = ContentFile("\n".join(["email,name", *rows]).encode(), "contacts.csv")
        return tasks.start_import(owner or self.ann, file)

    def export(self, owner=None):
        export = Export.objects.create(owner=owner or self.ann)
        tasks.export_contacts.enqueue(export.pk)
        return export

    def delete(self, row):
        with self.captureOnCommitCallbacks(execute=True):
            row.delete()


class Imports(Contacts):
    def setUp(self):
        super().setUp()
        self.url = f"/uploads/{self.upload().pk}/"

    def outcome(self):
        return self.client.get(self.url).json()["status"], Contact.objects.count()

    def cancel(self):
        self.answer = self.client.post(f"{self.url}cancel/").json()["cancelled"]

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assertEqual(self.outcome(), ("done", 12))

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.settle()
        self.assertEqual(self.outcome(), ("done", 12))

    def test_owner_is_deleted_before_the_job_runs(self):
        self.delete(self.ann)
        self.assertEqual((self.settle().failed, stored()), (0, []))

    def test_owner_is_deleted_between_two_chunks(self):
        with after_chunks(1, fail):
            self.work()
        self.assertEqual(Contact.objects.count(), 5)
        self.delete(self.ann)
        self.settle()
        self.assertEqual((Contact.objects.count(), stored()), (0, []))

    def test_file_stays_until_the_deletion_commits(self):
        self.ann.delete()
        self.assertEqual(stored(), ["uploads"])

    def test_cancellation_after_the_last_chunk_removes_the_rows(self):
        with after_chunks(None, self.cancel):
            self.settle()
        self.settle()
        self.assertEqual((self.answer, self.outcome()), (1, ("stopped", 0)))

    def test_cancellation_after_the_end_says_that_it_is_too_late(self):
        with self.each_job_twice():
            self.work()
        self.cancel()
        self.settle()
        self.assertEqual((self.answer, self.outcome()), (0, ("done", 12)))

    def test_storage_refuses(self):
        with mock.patch.object(FileSystemStorage, "open", side_effect=PermissionError):
            self.settle(dead=1)
        self.assertEqual(self.outcome(), ("stopped", 0))

    def test_files_with_one_name_stay_apart_on_a_storage_that_overwrites(self):
        with mock.patch.object(Upload.file.field.storage, "_allow_overwrite", True):
            self.upload(["bob@example.com,Bob"], self.user("bob"))
        response = self.client.get(f"{self.url}file/")
        self.assertIn(b"0@ann.example", response.getvalue())
        self.assertIn('"contacts.csv"', response["Content-Disposition"])


class Exports(Contacts):
    def setUp(self):
        super().setUp()
        self.uploaded = self.upload()
        self.settle()

    def test_job_runs_twice(self):
        export = self.export()
        with self.each_job_twice():
            self.settle()
        self.assertEqual((exported(export), stored()), (emails("ann"), ["exports", "uploads"]))

    def test_storages_answer_is_lost(self):
        save, lost = FileSystemStorage.save, []

        def save_and_fail_once(*args, **kwargs):
            name = save(*args, **kwargs)
            if not lost:
                lost.append(name)
                raise TimeoutError
            return name

        export = self.export()
        with mock.patch.object(FileSystemStorage, "save", save_and_fail_once):
            self.settle()
        self.assertEqual((exported(export), stored()), (emails("ann"), ["exports", "uploads"]))

    def test_replica_lags(self):
        export = self.export()
        with self.lagging_replica():
            self.work()
        self.assertEqual(exported(export), emails("ann"))

    def test_owner_is_deleted_between_two_chunks(self):
        self.export()
        with after_chunks(1, fail):
            self.work()
        self.assertEqual(stored(), ["parts", "uploads"])
        self.delete(self.ann)
        self.settle()
        self.assertEqual(stored(), [])

    def test_export_is_deleted_after_the_last_chunk(self):
        with after_chunks(None, self.export().delete):
            self.settle()
        self.assertEqual((Export.objects.count(), stored()), (0, ["uploads"]))

    def test_owner_is_deleted_afterwards(self):
        self.export()
        self.settle()
        self.delete(self.ann)
        self.assertEqual(stored(), [])

    def test_retry_finishes_an_export_that_the_storage_has_refused(self):
        export = self.export()
        with mock.patch.object(FileSystemStorage, "open", side_effect=PermissionError):
            self.settle(dead=1)
        Job.objects.dead().retry()
        self.settle()
        self.assertEqual((exported(export), stored()), (emails("ann"), ["exports", "uploads"]))

    def test_restart_from_the_beginning_leaves_no_parts(self):
        export = self.export()
        with mock.patch.object(FileSystemStorage, "open", side_effect=PermissionError):
            self.settle(dead=1)
        transitions.restart(Job.objects.dead())
        self.settle()
        self.assertEqual((exported(export), stored()), (emails("ann"), ["exports", "uploads"]))

    def test_formulas_stay_text_and_an_empty_export_has_a_header(self):
        bob, eve = self.user("bob"), self.user("eve")
        names = ["=1+1", "+49", "-2", "@A1", "Zoë", "a=b", "a;=1"]
        self.upload([f"u@example.com,{name}" for name in names], bob)
        self.settle()
        exports = [self.export(bob), self.export(eve)]
        run_interrupted()
        texts = []
        for export in exports:
            self.client.force_login(export.owner)
            texts.append(self.client.get(f"/exports/{export.pk}/file/").getvalue().decode())
        cells = [line.partition(",")[2] for line in texts[0].splitlines()]
        self.assertEqual(cells, ["name", "'=1+1", "'+49", "'-2", "'@A1", "Zoë", "a=b", "a;'=1"])
        self.assertEqual(texts[1], "\ufeffemail,name\r\n")

    def test_only_the_owner_gets_a_finished_file(self):
        export_url, url = f"/exports/{self.export().pk}/file/", f"/uploads/{self.uploaded.pk}/"
        self.assertEqual(self.client.get(export_url).status_code, 404)
        self.settle()
        stranger = Client()
        stranger.force_login(self.user("bob"))
        for client, code in (self.client, 200), (stranger, 404), (Client(), 302):
            responses = [client.get(path) for path in (export_url, url, f"{url}file/")]
            responses.append(client.post(f"{url}cancel/"))
            self.assertEqual([response.status_code for response in responses], [code] * 4)


class Tenants(Contacts):
    """The storage overwrites, as S3 does."""

    def test_exports_with_the_same_id_stay_apart(self):
        for name in self.tenants():
            self.upload([f"{email},U" for email in emails(name)])
        self.settle()
        exports = {name: self.export() for name in self.tenants()}
        self.assertEqual(exports["acme"].pk, exports["globex"].pk)
        with after_chunks(1, fail):
            self.work()
        self.settle()
        for name in self.tenants():
            self.assertEqual(exported(exports[name]), emails(name))

    def test_deleting_an_upload_spares_the_other_tenants_import(self):
        for _ in self.tenants():
            with mock.patch.object(Upload._meta.pk, "get_default", return_value=7):
                self.upload()
        for name in self.tenants():
            if name == "acme":
                self.delete(Upload.objects.get(pk=7))
        self.settle()
        self.assertEqual([Contact.objects.count() for _ in self.tenants()], [0, 12])
        self.assertEqual(stored(), ["uploads"])
