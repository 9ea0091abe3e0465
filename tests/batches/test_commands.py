"""Batches in the terminal."""

import json
from io import StringIO

from django.core.management import CommandError, call_command
from django.test import TestCase, tag

from django_nobroker import Batch
from django_nobroker.models import BatchRecord
from tests.support.workflows import WorkflowMixin


class CommandTests(WorkflowMixin, TestCase):
    def run_verb(self, *args):
        out, self.errors = StringIO(), StringIO()
        call_command("nobroker", *map(str, args), stdout=out, stderr=self.errors)
        return json.loads(out.getvalue()) if "--json" in args else out.getvalue().strip()

    def test_batches_lists_progress(self):
        batch = self.workflow()
        self.bury_second()
        with Batch(name="\x1b[31mred", subject="upload:1"):
            pass
        [row] = [row for row in self.run_verb("batches", "--json") if row["id"] == batch.id]
        self.assertEqual((row["name"], row["total"], row["dead"]), ("Import", 2, 1))
        _header, line = self.run_verb("batches", "--subject", "upload:1").splitlines()
        self.assertIn("red", line)
        self.assertNotIn("\x1b", line)

    def test_list_filters_by_batch_and_subject(self):
        batch = self.workflow()
        self.queue.enqueue("other", subject="upload:1")
        self.assertEqual(len(self.run_verb("list", "--batch", batch.id, "--json")), 2)
        self.assertEqual(len(self.run_verb("list", "--subject", "upload:1", "--json")), 1)

    def test_start_of_a_batch_id_is_accepted_unless_it_is_ambiguous(self):
        start = self.workflow().id[:8]
        for text in (start, f"{start}…"):
            self.assertEqual(len(self.run_verb("list", "--batch", text, "--json")), 2)
        BatchRecord.objects.create(id=start.ljust(32, "0"))
        with self.assertRaisesMessage(CommandError, "exactly one"):
            self.run_verb("cancel", "--batch", start, "--yes")

    @tag("lengthy")
    def test_cancel_reaches_dependants_unless_it_is_filtered_further(self):
        batch = self.workflow()
        self.queue.enqueue("cleanup", after_ended=batch)
        with self.assertRaisesMessage(CommandError, "'Import' (2 waiting)"):
            self.run_verb("cancel", "--batch", batch.id)
        one = self.run_verb("cancel", self.members[0].id, "--batch", batch.id, "--yes")
        self.assertEqual(one, "1 job cancelled.")
        self.assertEqual(self.run_verb("cancel", "--batch", batch.id, "--yes"), "2 jobs cancelled.")
        self.assertEqual(self.run_verb("retry", self.report.id, "--yes"), "0 jobs retried.")
        self.assertIn("Retry or skip", self.errors.getvalue())

    @tag("lengthy")
    def test_retry_skip_and_run_again(self):
        batch = self.workflow()
        self.bury_second()
        self.assertEqual(self.run_verb("retry", "--batch", batch.id, "--yes"), "1 job retried.")
        self.fail_once("b")
        self.assertEqual(self.run_verb("skip", "--batch", batch.id, "--yes"), "1 job skipped.")
        self.finish("report")
        self.run_verb("retry", "--again", self.report.id, "--yes")
        self.finish("report")

    @tag("lengthy")
    def test_unknown_batch_is_an_error(self):
        for verb in ("list", "cancel", "retry", "skip"):
            for pk, code in (("0" * 32, 1), ("Import", 2)):
                with self.subTest(verb=verb, pk=pk), self.assertRaises(CommandError) as raised:
                    self.run_verb(verb, "--batch", pk)
                self.assertEqual(raised.exception.returncode, code)
