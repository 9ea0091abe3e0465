"""The guide to imports and exports, as pasted.

IMPORT_ROWS  the length of the file that goes through urgent jobs, a deploy and a kill
"""

import csv
import os
import subprocess
import sys
from pathlib import Path
from unittest import skipUnless

from django.db import connection
from django.test import SimpleTestCase, tag

from tests.shop.spreadsheets import FILES
from tests.support import DEADLINE
from tests.support.processes import ROOT, finish, spawn

from .bad_day.site import BadDayTestCase
from .pages import page
from .pasting import blocks_until, definitions, paste
from .project import GuideTestCase

GUIDE = "imports-and-exports"
ROWS = int(os.environ.get("IMPORT_ROWS", "600"))
IS_SHORT = "IMPORT_ROWS" not in os.environ
SMALL_CHUNKS = {'name="rows"': 'chunk_size=5, name="rows"', "(contacts, 2000)": "(contacts, 5)"}
URLS = """
from django.urls import include

urlpatterns += [path("", include("contacts.urls"))]
"""
SETTINGS = """
ALLOWED_HOSTS = ["testserver"]
DEBUG = False
NOBROKER["VISIBILITY_TIMEOUT"] = 120
"""
PRELUDE = """
from unittest import mock

from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django.test import Client
from django_nobroker import Job
from django_nobroker.testing import run_due
from contacts import tasks
from contacts.models import Contact, Export, Upload


def user(name="ann"):
    return User.objects.get_or_create(username=name)[0]


def client(name="ann"):
    browser = Client()
    browser.force_login(user(name))
    return browser


def upload(content, name="ann"):
    return tasks.start_import(user(name), ContentFile(content, "contacts.csv"))


def numbered(count):
    return b"email,name\\n" + b"".join(b"u%d@example.com,U\\n" % n for n in range(count))


def status(upload):
    return client(upload.owner.username).get(f"/uploads/{upload.pk}/").json()


def export(name="ann"):
    export = Export.objects.create(owner=user(name))
    tasks.export_contacts.enqueue(export.pk)
    return export
"""
URGENT = """
import time
from pathlib import Path

from django_nobroker import task


@task(priority=50)
def urgent():
    pass


def keep_enqueueing():
    while True:
        urgent.enqueue()
        time.sleep(1)


def hold(progress):
    '''Keep a chunk open while a file such as `hold.3` names this progress or less.'''
    while any(progress >= float(path.suffix) for path in Path().glob("hold.*")):
        Path("held").touch()
        time.sleep(0.02)
"""
# Lets the test stop a job in the middle of a chunk that has done its work.
HOLD = {
    "        yield chunk\n": """\
        yield chunk
        from django_nobroker import Job
        from .urgent import hold
        job = Job.objects.filter(state="leased", subject__startswith="contacts.").first()
        hold(job and job.progress or 0)
"""
}


class ShopTests(SimpleTestCase):
    def test_shop_has_the_guides_reader(self):
        pasted = paste(blocks_until(page(f"docs/how-to/{GUIDE}.md")))
        shop = (ROOT / "testproject/shop/imports/reading.py").read_text("utf-8")
        self.assertEqual(definitions(shop), definitions(pasted["contacts.reading"]))


class BadDayTests(BadDayTestCase):
    def play_contacts(self, *names, changes=SMALL_CHUNKS, **options):
        stories = [f"tests.docs.stories.contacts.{name}" for name in names]
        files = {"mysite.urls": URLS}
        self.play(GUIDE, *stories, apps=["contacts"], files=files, changes=changes, **options)

    def test_bad_day(self):
        self.play_contacts("Imports", "Exports")

    @tag("exhaustive", "faults")
    def test_tenants(self):
        overwrite = {'/ "private")': '/ "private", allow_overwrite=True)'}
        self.play_contacts("Tenants", changes=SMALL_CHUNKS | overwrite, tenants=True)


class ImportTestCase(GuideTestCase):
    def begin(self, changes=None):
        files = {"mysite.urls": URLS, "contacts.urgent": URGENT}
        self.start(GUIDE, apps=["contacts"], files=files, settings=SETTINGS, changes=changes)

    def script(self, source):
        return self.shell(PRELUDE + source)


class FileTests(ImportTestCase):
    @tag("lengthy")
    def test_each_file_is_imported_or_refused_with_its_reason(self):
        self.begin()
        outcomes = self.script(f"""
uploads = [upload(content) for content in {[file.content for file in FILES]!r}]
run_due(raise_errors=True)
result = [
    (status(each), list(each.contact_set.order_by("pk").values_list("email", flat=True)))
    for each in uploads
]
""")
        for file, (status, emails) in zip(FILES, outcomes, strict=True):
            with self.subTest(file.name):
                self.assertEqual(status["status"], "refused" if file.is_refused else "done")
                self.assertEqual(emails, file.emails)
                self.assertIn(file.reason, str(status.get("reason") or status["errors"]))
        self.assertEqual(self.states(), {"done": 2 * len(FILES)})


class EndTests(ImportTestCase):
    def test_cancelled_or_dead_import_is_removed_and_its_retry_is_refused(self):
        self.begin(SMALL_CHUNKS)
        outcomes = self.script("""
from django.core.management import call_command
from django_nobroker import Reject

Job.objects.all().delete()
result = []
for ending in ("cancel", "die"):
    uploaded = upload(numbered(150))
    call_command("nobroker_work", "--burst", "--max-jobs", "1")
    written = Contact.objects.count()
    if ending == "cancel":
        client().post(f"/uploads/{uploaded.pk}/cancel/")
    with mock.patch.object(tasks, "valid_contacts", side_effect=Reject("A bug.")):
        run_due()
    Job.objects.about(uploaded).retry()
    run_due()
    error = Job.objects.about(uploaded).get().last_error
    result.append([written, status(uploaded)["status"], Contact.objects.count(), error])
""")
        refusal = "Reject: This import has ended. Upload the file again."
        self.assertEqual(outcomes, [[100, "stopped", 0, refusal]] * 2)

    def test_restart_before_the_clean_up_repeats_no_row(self):
        self.begin(SMALL_CHUNKS)
        outcome = self.script("""
from django.core.management import call_command

Job.objects.all().delete()
uploaded = upload(numbered(150))
call_command("nobroker_work", "--burst", "--max-jobs", "1")
jobs = Job.objects.about(uploaded)
jobs.cancel()
call_command("nobroker", "retry", str(jobs.get().pk), "--restart", "--yes")
run_due()
result = status(uploaded)["status"], Contact.objects.count()
""")
        self.assertEqual(outcome, ["done", 150])

    def test_small_import_does_not_wait_for_a_large_one(self):
        self.begin(SMALL_CHUNKS)
        self.work(PRELUDE + "upload(numbered(250))\nupload(numbered(1), 'bob')")
        uploads = [
            row[0] for row in self.query("SELECT upload_id FROM contacts_contact ORDER BY id")
        ]
        self.assertEqual(uploads, [1] * 100 + [2] + [1] * 150)


class LoadTests(ImportTestCase):
    def setUp(self):
        super().setUp()
        self.progress = []
        # Each worker's resident memory in MB, at each look.
        self.memory = {}

    def watch(self, worker, subject, condition):
        """Wait for the condition, and note the job's progress and the worker's memory meanwhile."""

        def look():
            sql = "SELECT progress FROM nobroker_job WHERE subject = %s"
            self.progress.append(self.query(sql, [subject])[0][0] or 0)
            if not IS_SHORT and self.progress[-1]:
                pages = int(Path(f"/proc/{worker.pid}/statm").read_text().split()[1])
                self.memory.setdefault(worker.pid, []).append(pages // 256)
            return condition()

        self.wait_for(look, timeout=DEADLINE + ROWS / 200)

    def run_until(self, subject, tenths):
        """Return a new worker, once it is inside a chunk after so many tenths of the job."""
        (self.root / "held").unlink(missing_ok=True)
        (self.root / f"hold.{tenths}").touch()
        worker = self.worker()
        self.watch(worker, subject, (self.root / "held").exists)
        return worker

    def run_through_faults(self, subject):
        self.progress.clear()
        old = self.run_until(subject, 3)
        old.terminate()
        (self.root / "hold.3").unlink()
        self.assertEqual(old.wait(DEADLINE), 0, self.log)
        self.kill(self.run_until(subject, 6))
        (self.root / "hold.6").unlink()
        self.recover()
        new = self.worker()
        self.watch(new, subject, lambda: self.states("subject = %s", [subject]) == {"done": 1})
        self.stop(new)
        self.assertEqual(self.progress, sorted(self.progress))
        self.assertTrue(any(0 < progress < 1 for progress in self.progress))

    @tag("exhaustive", "faults")
    @skipUnless(connection.vendor == "postgresql", "reads PostgreSQL's waits")
    def test_deleting_the_owner_waits_for_the_open_chunk(self):
        self.begin(HOLD | SMALL_CHUNKS)
        self.script("upload(numbered(50))")
        self.run_until("contacts.upload:1", 3)
        code = "from django.contrib.auth.models import User; User.objects.all().delete()"
        options = {"env": self.env, "cwd": self.root, "start_new_session": True}
        deletion = spawn("manage.py", "shell", "-c", code, **options)
        self.addCleanup(self.kill, deletion)
        waits = "SELECT 1 FROM pg_stat_activity WHERE datname = %s AND wait_event_type = 'Lock'"
        self.wait_for(lambda: self.query(waits, [self.database["NAME"]]))
        (self.root / "hold.3").unlink()
        finish(deletion)
        self.wait_for(lambda: not {"ready", "leased"} & {*self.states()})
        self.assertNotIn("dead", self.states())
        self.assertEqual(self.query("SELECT id FROM contacts_contact"), [])
        self.assertEqual([*(self.root / "private").rglob("*.csv")], [])

    @tag("exhaustive", "faults")
    def test_files_are_exact_through_urgent_jobs_a_deploy_and_a_kill(self):
        self.begin(HOLD | (SMALL_CHUNKS if IS_SHORT else {}))
        rows = [[f"u{n}@example.com", f'Zoë "{n}",\n;{n}'] for n in range(ROWS)]
        with (self.root / "input.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([["Email", "Name"], ["bad", ""], *rows, ["", "blank"]])
        self.script("upload(open('input.csv', 'rb').read())")
        code = "from contacts.urgent import keep_enqueueing; keep_enqueueing()"
        options = {"env": self.env, "cwd": self.root, "stdout": subprocess.DEVNULL}
        site = spawn("manage.py", "shell", "-c", code, **options, start_new_session=True)
        self.addCleanup(self.kill, site)

        self.run_through_faults("contacts.upload:1")
        stored = self.query("SELECT email, name FROM contacts_contact ORDER BY id")
        self.assertTrue([*map(list, stored)] == rows)
        status = self.script("export()\nresult = status(Upload.objects.get())")
        self.assertEqual((status["status"], status["imported"]), ("done", ROWS))
        self.assertEqual([number for number, _ in status["errors"]], [2, ROWS + 3])

        self.run_through_faults("contacts.export:1")
        [path] = (self.root / "private/exports").rglob("*.csv")
        with path.open(encoding="utf-8-sig", newline="") as file:
            self.assertTrue([*csv.reader(file)] == [["email", "name"], *rows])
        self.assertEqual([*(self.root / "private/parts").rglob("*.csv")], [])
        self.assertNotIn("dead", self.states())
        if not IS_SHORT:
            sizes = [(sizes[len(sizes) // 4], max(sizes)) for sizes in self.memory.values()]
            sys.stderr.write(f"\nMB of each worker, early and at most: {sizes}\n{self.states()}\n")
