"""The examples in the reference of commands and the guide to incidents print what they show.

Each block starts from the same small shop. To renew the output, set NOBROKER_WRITE_TRANSCRIPTS=1.
"""

import io
import os
import re
import shlex
import sys
from datetime import datetime, timedelta
from types import ModuleType
from unittest import mock, skipUnless

from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.test import TestCase, override_settings
from django.utils import timezone

from django_nobroker import Batch, Job, Queue, schedule, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import WorkerProcess
from django_nobroker.reports import deploy_check
from django_nobroker.sql import sqlite
from django_nobroker.testing import run_due
from tests.gates.base import admit
from tests.support.statements import execute
from tests.support.work import Quiet

from .pages import page

PAGES = ("docs/how-to/incidents.md", "docs/reference/commands.md")
PROMPT = "$ python3 manage.py "
SHOP = """
from django_nobroker import Limit, task

@task
def charge(order): raise ConnectionError("payments.example.com returned 503")

@task
def remind(customer_id): pass

@task(queue_name="reports")
def report(): pass

@task(limit=Limit(2, key="smtp"))
def newsletter(reader): pass
"""
# What differs between runs.
VARYING = re.compile(
    r"""
      \d{4}-\d\d-\d\d[ T][\d:.+]+           # a time
    | \w+\.?\ \d+,\ \d{4},\ [\d:]+\ \w+      # a time in a sentence
    | \d+\ ->\ \d+\ bytes\ \(\d+%          # the size of the tables
    | \b[0-9a-f]{32}\b                     # the ID of a batch
    """,
    re.VERBOSE,
)


def comparable(text):
    return [" ".join(line.split()) for line in VARYING.sub("…", text).strip().splitlines()]


@skipUnless(connection.vendor == "sqlite", "resets the IDs of jobs")
@override_settings(NOBROKER={"BACKOFF": {"base": 6000}})
class TranscriptTests(Quiet, TestCase):
    maxDiff = None

    def setUp(self):
        super().setUp()
        shop = sys.modules["shop.tasks"] = ModuleType("shop.tasks")
        self.addCleanup(sys.modules.pop, "shop.tasks")
        exec(SHOP, vars(shop))
        # Number the jobs from 1, as the other databases do.
        self.enterContext(mock.patch.object(sqlite, "microseconds", lambda: 1))
        execute("DELETE FROM sqlite_sequence WHERE name = 'nobroker_job'")

        shop.report.enqueue()
        for order in (4711, 4712):
            shop.charge.enqueue(order)
        Job.objects.update(max_attempts=1)
        shop.charge.enqueue(4713)
        run_due()
        shop.report.enqueue()
        Queue("reports").lease_one()
        # The manual's shop has a model for its customers.
        models = [*apps.get_models(), mock.Mock(_meta=mock.Mock(label_lower="shop.customer"))]
        self.enterContext(
            mock.patch.object(deploy_check, "apps", mock.Mock(get_models=lambda **_: models))
        )
        for days in (7, 30):
            later = timezone.now() + timedelta(days=days, minutes=30)
            shop.remind.using(subject="shop.customer:42", run_after=later).enqueue(customer_id=42)
        with Batch(name="January newsletter") as batch:
            shop.newsletter.using(batch=batch).enqueue_many([((n,), {}) for n in range(3)])
        admit()
        expired = Job.objects.filter(pk=shop.charge.enqueue(4714).id)
        transitions.cancel(expired)
        expired.update(error_class="django_nobroker.exceptions.JobExpired")
        schedule("nightly-report", task=shop.report, every=86400)
        worker = WorkerProcess.objects.using("default").create(identity="web1:71:a3f9", queues="*")
        Job.objects.exclude(leased_by="").update(leased_by=worker.identity)
        Job.objects.update(created_at=Ahead(-60))
        earlier = dict.fromkeys(["started_at", "leased_at"], Ahead(-50))
        Job.objects.filter(state="done").update(**earlier, finished_at=Ahead(-40))
        # The guide selects these jobs by the time of their death.
        outage = datetime(2027, 1, 1, 12, 27, 25, tzinfo=timezone.get_current_timezone())
        Job.objects.filter(state__in=["dead", "cancelled"]).update(finished_at=outage)

    def transcript(self, block):
        """Run the commands of a block in a terminal, and confirm their questions."""
        screen = io.StringIO()

        def answer():
            screen.write("y\n")
            return "y"

        with (
            transaction.atomic(),
            mock.patch("sys.stdin", mock.Mock(isatty=lambda: True)),
            mock.patch("builtins.input", answer),
        ):
            for line in block.text.splitlines():
                if line.startswith(PROMPT):
                    screen.write(f"{line}\n")
                    words = shlex.split(line.removeprefix(PROMPT))
                    call_command(*words, stdout=screen, stderr=screen)
            transaction.set_rollback(True)
        # Only a real command line knows its interpreter.
        return screen.getvalue().replace("  manage.py ", "  python3 manage.py ")

    def test_examples_print_what_they_show(self):
        for name in PAGES:
            text = page(name).text
            blocks = page(name).of("console")
            self.assertTrue(blocks)
            for block in blocks:
                if "nobroker_work" in block.text:
                    continue
                with self.subTest(name, line=block.line):
                    printed = self.transcript(block)
                    if os.environ.get("NOBROKER_WRITE_TRANSCRIPTS"):
                        text = text.replace(f"console\n{block.text}```", f"console\n{printed}```")
                        page(name).path.write_text(text)
                    else:
                        self.assertEqual(comparable(block.text), comparable(printed))
