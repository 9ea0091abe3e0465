"""A key is masked if it repeats a secret, and otherwise stays readable."""

import json
import sys
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock
from uuid import uuid4

from django.contrib.admin.models import LogEntry
from django.test import (
    TestCase,
    tag,
)
from django.urls import reverse

from django_nobroker import Limit, Queue
from django_nobroker.masking.masks import MASK
from django_nobroker.models import Job
from tests.support.admin.users import staff
from tests.support.admin_pages import act
from tests.support.commands import as_json, nobroker

# Generated, so that it cannot appear in the source lines of a traceback.
CANARY = uuid4().hex[:12]
MODULE = "from django_nobroker import task\n\n@task\ndef invoice(order): ...\n"
ORDER = "0b9d6c1e-53f4-4a7e-9a52-7c1f2e8d4b60"


class ListTests(TestCase):
    def test_first_row_is_readable_although_its_task_was_not_imported(self):
        folder = self.enterContext(TemporaryDirectory())
        Path(folder, "unimported.py").write_text(MODULE)
        self.enterContext(mock.patch.object(sys, "path", [folder, *sys.path]))
        self.addCleanup(sys.modules.pop, "unimported", None)
        import_module("unimported").invoice.using(job_id=f"invoice:{ORDER}").enqueue(ORDER)
        del sys.modules["unimported"]
        self.assertIn(f"invoice:{ORDER}", str(as_json("list")))


class KeyTests(TestCase):
    harmless = ("invoice-17", "evt_1NG8Du2eZvKYlo2CUI79vXWy", "password-reset:42", str(uuid4()))

    @mock.patch("django_nobroker.reports.jobs.summaries.BUDGET", 0)
    def test_commands_show_keys_beyond_the_budget_of_a_list(self):
        payload = {"token": CANARY, "text": "x " * 20_000}
        Queue().enqueue(payload, job_id="invoice-17", subject=f"shop/{CANARY}")
        [row] = json.loads(nobroker("list", "--json"))
        self.assertEqual((row["job_id"], row["subject"]), ("invoice-17", f"shop/{MASK}"))

    def test_harmless_keys_stay_readable_whatever_the_size_of_the_payload(self):
        for queue, text in {"small": "", "large": "x " * 20_000}.items():
            for name in self.harmless:
                Queue(queue).enqueue({"token": CANARY, "text": text}, job_id=name, subject=name)
        rows = json.loads(nobroker("list", "--json"))
        shown = [(row["job_id"], row["subject"]) for row in rows]
        self.assertCountEqual(shown, [(name, name) for name in self.harmless] * 2)
        for job in Job.objects.filter(queue="small"):
            self.assertEqual(str(job), f"job {job.pk} ({job.job_id}) in queue small")

    def test_name_of_a_job_takes_no_query_and_no_import(self):
        payload = json.dumps({"args": ["weak-password"]})
        job = Job(pk=1, queue="q", task="absent.task", backend="", metadata_text="{}")
        job.job_id, job.payload_text = "in/weak-password", payload
        Queue().enqueue({"token": f"{CANARY}0"}, job_id=f"sync/{CANARY}0")
        deferred = Job.objects.defer("payload_text").get()
        with self.assertNumQueries(0), mock.patch("django_nobroker.tasks.secrets.find") as find:
            self.assertEqual(str(job), f"job 1 (in/{MASK}) in queue q")
            self.assertEqual(str(deferred), f"job {deferred.pk} (sync/{MASK}) in queue default")
        find.assert_not_called()

    @tag("lengthy")
    def test_activity_log_stores_no_key(self):
        self.client.force_login(staff("view_job", "cancel_job"))
        keys = ("in/weak-password", self.harmless[1])
        ids = [Queue().enqueue({"password": "weak-password"}, job_id=key).pk for key in keys]
        act(self.client, "cancel", ids)
        logged = [entry.object_repr for entry in LogEntry.objects.all()]
        self.assertCountEqual(logged, [f"job {pk} in queue default" for pk in ids])

    def test_job_s_page_masks_a_secret_that_its_gate_has_stored(self):
        self.client.force_login(staff("view_job"))
        for _ in range(2):
            job = Queue().enqueue({"signing_key": CANARY}, limit=Limit(1, key="erp {signing_key}"))
        page = self.client.get(reverse("admin:nobroker_job_change", args=[job.pk])).text
        for text in (page, nobroker("show", job.pk)):
            self.assertIn(f"erp {MASK}", text)
            self.assertNotRegex(text, f"{CANARY}|{CANARY.encode().hex()}")
