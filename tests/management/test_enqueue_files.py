"""What `nobroker enqueue` writes and says when it is given a file."""

import io
import json
import os
from unittest import mock, skipUnless

from django.core.management import CommandError, call_command
from django.db import OperationalError, connections
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED

CLEAN = "id,city,price\n1,Köln,12.5\n2,Bonn,3\n"
JOBS = [{"id": 1, "city": "Köln", "price": 12.5}, {"id": 2, "city": "Bonn", "price": 3}]


class CommandTests(TestCase):
    def enqueue(self, *args, stdin=""):
        out, err = io.StringIO(), io.StringIO()
        with mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode()))):
            call_command("nobroker", "enqueue", *args, stdout=out, stderr=err)
        return out.getvalue(), err.getvalue()

    def test_dry_run_previews_jobs_and_writes_nothing(self):
        rows = "".join(f"{number}\thunter2\n" for number in range(7))
        args = ("-", "--dry-run", "--separator", "tab", "--columns", "id,password")
        text, _ = self.enqueue(*args, stdin=rows)
        self.assertIn("Would enqueue 7 jobs", text)
        self.assertNotIn("hunter2", text)
        found = json.loads(self.enqueue(*args, "--json", stdin=rows)[0])
        self.assertEqual(found["columns"], {"id": "number", "password": "text"})
        self.assertEqual([row["id"] for row in found["first"]], [0, 1, 2, 3, 4])
        self.assertIn("Would enqueue 1 job", self.enqueue("5", "--dry-run", "--job-id", "k")[0])
        self.assertFalse(Job.objects.exists())

    def test_last_separator_that_may_be_a_decimal_comma_needs_the_option(self):
        rows = "sku,price,note\nA,12,50,\nB,7,99,\n"
        with self.assertRaisesRegex(CommandError, "Line 2 .*decimal comma.*--decimal"):
            self.enqueue("-", "--header", "1", stdin=rows)
        self.enqueue("-", "--decimal", ".", stdin=rows)
        self.assertEqual(Job.objects.earliest("pk").payload, {"sku": "A", "price": 12, "note": 50})

    @tag("lengthy")
    @mock.patch("django_nobroker.management.verbs.enqueue.LONGEST_LINE", 2**17)
    def test_endless_line_is_refused_while_the_file_is_copied(self):
        line = json.dumps("x" * 2**16) + "\n"
        self.enqueue("-", stdin=line * 5)
        with self.assertRaisesRegex(CommandError, "a line of over 131,072 bytes.*JSON Lines"):
            self.enqueue("-", stdin=line + "x" * 2**18)
        self.assertEqual(Job.objects.count(), 5)

    def test_stdin_may_be_a_pipe(self):
        reading, writing = os.pipe()
        with open(writing, "wb") as pipe:
            pipe.write(CLEAN.encode("utf-16"))
        with open(reading, encoding="ascii") as stdin, mock.patch("sys.stdin", stdin):
            call_command("nobroker", "enqueue", "-", stdout=io.StringIO())
        self.assertEqual([job.payload for job in Job.objects.order_by("pk")], JOBS)

    def test_cell_that_is_refused_after_the_first_batch_enqueues_nothing(self):
        with self.assertRaisesMessage(CommandError, "Line 702, column 'n'"):
            self.enqueue("-", stdin="id,n\n" + "1,2\n" * 700 + "1,1e+999\n")
        self.assertFalse(Job.objects.exists())

    def test_full_temporary_folder_is_named(self):
        with (
            mock.patch("tempfile.TemporaryFile", side_effect=OSError("No space left")),
            self.assertRaisesRegex(CommandError, "temporary copy.*No space left.*TMPDIR"),
        ):
            self.enqueue("-", stdin=CLEAN)

    def test_dry_run_validates_options(self):
        with self.assertRaisesMessage(CommandError, "priority"):
            self.enqueue("5", "--dry-run", "--priority", "101")

    @skipUnless(SUPPORTED, "needs the tasks framework")
    def test_dry_run_validates_every_call(self):
        args = ("-", "--dry-run", "--task", "tests.task_samples.add")
        with self.assertRaisesMessage(CommandError, "Line 9"):
            self.enqueue(*args, stdin="[1]\n" * 8 + "[]\n")

    @skipUnless(SUPPORTED, "needs the tasks framework")
    def test_parameters_of_the_task_identify_the_header(self):
        self.enqueue(
            "-", "--task", "tests.secret_samples.charge", stdin="outcome,password\nok,password\n"
        )
        self.assertEqual(Job.objects.get().payload["kwargs"]["outcome"], "ok")

    @override_settings(NOBROKER={"QUEUES": {"email": {}}})
    def test_mistyped_queue_warns_every_time(self):
        self.assertEqual(self.enqueue("1", "-q", "email")[1], "")
        for _ in range(2):
            self.assertIn("Queue emial is not in the settings", self.enqueue("1", "-q", "emial")[1])


@tag("any-database")
class LostConnectionTests(TransactionTestCase):
    def said(self, owner, method, *args):
        """Return the error if the connection breaks after a method has written jobs."""
        real = getattr(owner, method)

        def without_answer(*args, **kwargs):
            result = real(*args, **kwargs)
            if Job.objects.exists():
                raise OperationalError("The connection is lost.")
            return result

        with (
            mock.patch.object(owner, method, without_answer),
            mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(CLEAN.encode()))),
            self.assertRaises(CommandError) as caught,
        ):
            call_command("nobroker", "enqueue", *args)
        return str(caught.exception)

    def test_lost_commit_of_a_file_says_how_to_look(self):
        said = self.said(connections[Job.objects.db], "commit", "-")
        self.assertRegex(said, "unknown whether all of the jobs or none.*list --queue default")
        self.assertNotIn("Nothing was enqueued", said)
        self.assertEqual(Job.objects.count(), 2)

    def test_lost_answer_for_one_job_says_how_to_look(self):
        said = self.said(Queue, "enqueue_many", "5")
        self.assertRegex(said, "unknown whether the job was enqueued.*list --queue default")
        self.assertEqual(Job.objects.count(), 1)

    def test_connection_that_breaks_before_the_commit_enqueues_nothing(self):
        self.assertIn("Nothing was enqueued", self.said(Queue, "enqueue_many", "-"))
        self.assertFalse(Job.objects.exists())
