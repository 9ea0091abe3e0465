"""manage.py nobroker as a program: its streams, its exit codes, and readers that go away."""

import json
import os
import subprocess
from unittest import skipIf

from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from tests.support.processes import alone, environment, finish, spawn


def nobroker(*args, **options):
    return spawn("-m", "django", "nobroker", *args, **options)


@alone
@tag("any-database")
class ProgramTests(TransactionTestCase):
    def test_enqueue_reads_a_pipe_and_list_prints_json(self):
        enqueue = nobroker("enqueue", "-", "--json", stdin=subprocess.PIPE)
        output, _ = enqueue.communicate('{"n": 1}\n{"n": 2}\n', timeout=60)
        self.assertEqual(json.loads(output), {"enqueued": 2})
        listed = json.loads(finish(nobroker("list", "--json")))
        self.assertEqual(
            [row["id"] for row in listed], [*Job.objects.values_list("pk", flat=True)][::-1]
        )

    def test_errors_exit_with_their_codes(self):
        self.assertIn("No job has", finish(nobroker("show", "5"), code=1))
        self.assertIn("not valid JSON", finish(nobroker("enqueue", "{"), code=2))

    @skipIf(os.name == "nt", "needs the pipes of Unix")
    def test_closed_output_pipe_is_not_an_error(self):
        job = Queue("a").enqueue(1)
        for args, told in (
            (("list",), ""),
            (("cancel", str(job.id), "--yes"), "1 job cancelled.\n"),
        ):
            reader, writer = os.pipe()
            os.close(reader)
            process = nobroker(*args, stdout=writer, stderr=subprocess.PIPE)
            os.close(writer)
            _, errors = process.communicate(timeout=60)
            with self.subTest(args):
                self.assertEqual((process.returncode, errors), (0, told))

    def test_non_utf8_terminal_gets_escapes(self):
        Queue("a").enqueue(1, job_id="Größe")
        env = {**environment(), "PYTHONIOENCODING": "ascii"}
        self.assertIn(r"Gr\xf6\xdfe", finish(nobroker("list", env=env)))
