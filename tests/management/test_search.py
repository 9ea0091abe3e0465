"""`list --search` matches loosely. The filters of commands that change jobs are exact."""

from io import StringIO
from unittest import mock

from django.test import tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.reports.search import word_search
from tests.support.commands import VerbCase, as_json, dead, nobroker
from tests.support.reports import count_attempts


def warnings_of(*args):
    nobroker(*args, stderr=(errors := StringIO()))
    return errors.getvalue()


class SearchTests(VerbCase):
    @tag("exhaustive")
    def test_part_of_a_name_changes_no_job_and_gets_a_hint(self):
        dead(subject="auth.user:4711")
        Queue().enqueue({}, subject="auth.user:4711")
        Job.objects.update(task="shop.pay")
        before = list(Job.objects.values())
        for verb in (["dlq", "--discard"], ["retry", "--state", "dead"], ["cancel"], ["skip"]):
            for option, part, hint in (
                ("--task", "pay", "Try --task shop.pay."),
                ("--subject", "4711", "Try --subject auth.user:4711."),
                ("--subject", "7", "the form app.model:pk"),
                ("--task", "a b", "`nobroker list --search 'a b'`"),
            ):
                with self.subTest(verb=verb, part=part):
                    self.assertIn(hint, warnings_of(*verb, option, part, "--yes"))
        for word in ("pay", "4711"):
            said = warnings_of("dlq", "--requeue", "--search", word, "--yes")
            self.assertIn(f"nobroker list --state dead --search {word}", said)
            self.assertIn(f"nobroker show {word}", said)
        self.assertCountEqual(Job.objects.values(), before)

    def test_hint_takes_task_names_from_the_counters(self):
        count_attempts("shop.pay", done=[1])
        self.assertIn("Try --task shop.pay.", warnings_of("dlq", "--task", "pay"))
        self.assertEqual(warnings_of("dlq", "--task", "shop.pay"), "")

    def test_number_selects_neither_longer_numbers_nor_the_job_with_that_id(self):
        with_id = dead("the disk is full")
        longer = dead(f"customer {with_id.pk}0 is unknown")
        dead(f"customer {with_id.pk} is unknown")
        nobroker("dlq", "--discard", "--search", str(with_id.pk), "--yes")
        self.assertCountEqual([job.pk for job in Job.objects.all()], [with_id.pk, longer.pk])

    def test_correct_name_gets_no_hint(self):
        Queue().enqueue({}, subject="order:7")
        self.assertEqual(warnings_of("dlq", "--subject", "order:7"), "")

    @tag("lengthy")
    @mock.patch.object(word_search, "STEP", 2)
    def test_search_reads_on_until_the_limit_is_exceeded(self):
        jobs = Queue().enqueue_many(["pear"] * 6 + ["plum"] * 2)
        args = ("list", "--search", "pear", "--limit", "2")
        with mock.patch.object(word_search, "read_masked", wraps=word_search.read_masked) as read:
            self.assertEqual([row["id"] for row in as_json(*args)], [jobs[5].pk, jobs[4].pk])
        self.assertEqual(read.call_count, 3)
        self.assertIn("There are more jobs", warnings_of(*args))

    @tag("lengthy")
    def test_bad_input_is_explained(self):
        self.assertIn("is not a time", self.refused("list", "--since", "soon"))
        self.assertIn("is empty", self.refused("list", "--search", " "))
        since = ("--since", "2026-02-01")
        self.assertIn("finish time", warnings_of("list", *since, "--state", "running"))
        for verb in ("list", "dlq"):
            self.assertIn("range is empty", warnings_of(verb, *since, "--before", "2026-01-01"))
