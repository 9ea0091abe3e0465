"""A verb changes at most the jobs that its question counted."""

import io
import pkgutil
from importlib import import_module
from unittest import mock

from django.test import tag

from django_nobroker import Batch, Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.management import base, verbs
from django_nobroker.models import Format, Job
from django_nobroker.transitions import operate
from tests.support.commands import VerbCase, nobroker

TAGS = ["pages"]
# Each command, and the state in which a job matches it. A batch is cancelled only as a whole.
COMMANDS = {
    "adopt": "ready",
    "cancel -q mail": "ready",
    "cancel -q mail --terminate": "ready",
    "compact": "done",
    "dlq --discard": "dead",
    "dlq --requeue": "dead",
    "purge mail --state dead": "dead",
    "retry -q mail --state scheduled": "ready",
    "retry -q mail --again": "done",
    "retry -q mail --restart": "dead",
    "retry --batch {batch}": "dead",
    "skip -q mail": "dead",
}


def move(jobs, state, seconds_ago):
    ended = None if state == "ready" else Ahead(-seconds_ago)
    Job.objects.filter(pk__in=[job.pk for job in jobs]).update(state=state, finished_at=ended)


def rows():
    return set(Job.objects.values_list("pk", "state", "available_at"))


class QuestionTests(VerbCase):
    def test_every_verb_that_asks_is_listed(self):
        asking = set()
        for _, name, _ in pkgutil.iter_modules(verbs.__path__):
            command = import_module(f"{verbs.__name__}.{name}").Command()
            if "--yes" in command.create_parser("nobroker", name).format_usage():
                asking.add(name)
        self.assertEqual(asking, {command.split()[0] for command in COMMANDS})

    @tag("exhaustive")
    def test_jobs_that_match_only_after_the_question_are_left_alone(self):
        Format.objects.create(key="env:production")
        for command, state in COMMANDS.items():
            with self.subTest(command):
                self.check(command, state)

    def test_large_change_is_made_in_parts(self):
        with mock.patch.object(base, "IDS_PER_QUERY", 1):
            self.assertIn("2 jobs cancelled", self.check("cancel -q mail", "ready"))

    def test_question_counts_the_jobs_of_all_pages(self):
        with mock.patch.multiple(operate, CHUNK=1, READ_AHEAD=1):
            self.assertIn("2 jobs cancelled", self.check("cancel -q mail", "ready"))

    def check(self, command, state):
        queue, before = Queue("mail"), set()
        nobroker("purge", "mail", "--yes", stderr=io.StringIO())
        with Batch() as batch:
            first, late, last = [queue.enqueue(n, delay=3600, batch=batch) for n in range(3)]
        move([first, last], state, 60)
        move([late], "done" if state == "dead" else "dead", 60)

        def answer():
            move([late, queue.enqueue(3, delay=3600)], state, 0)
            before.update(rows())
            return "y"

        with (
            mock.patch("sys.stdin", mock.Mock(isatty=lambda: True)),
            mock.patch("builtins.input", answer),
        ):
            said = nobroker(*command.format(batch=batch.id).split(), stderr=io.StringIO())
        self.assertEqual({pk for pk, *_ in before - rows()}, {first.pk, last.pk})
        return said
