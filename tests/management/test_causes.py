"""Causes in the terminal: `dlq --by-error`, `--like`, and the other filters of dead letters."""

import io
from datetime import UTC, datetime
from unittest import mock

from django.test import tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.reports.errors import causes
from django_nobroker.transitions import operate
from tests.admin.letters import dead, died_of, outage
from tests.support.admin.failures import fail
from tests.support.commands import VerbCase, as_json, nobroker
from tests.support.rows import alter


def ids(*args):
    return sorted(row["id"] for row in as_json(*args))


@tag("exhaustive")
class ByErrorTests(VerbCase):
    @mock.patch.object(causes, "SAMPLE", 5)
    def test_each_row_has_its_exact_causes(self):
        unavailable, unpaid = outage()
        [row] = as_json("dlq", "--by-error")
        self.assertEqual(row["jobs"], 30)
        self.assertEqual(
            row["causes"],
            [
                {
                    "jobs": 20,
                    "example": unavailable[-1].pk,
                    "error_message": "API returned 503 for …",
                },
                {"jobs": 10, "example": unpaid[-1].pk, "error_message": "API returned 402 for …"},
            ],
        )

    @mock.patch.object(causes, "MOST_SHOWN", 2)
    def test_table_shows_the_largest_causes_as_plain_text(self):
        _, unpaid = outage(unpaid=2)
        [*_, red] = died_of(*["\x1b[31m red"] * 3, "gone")[:3]
        said = nobroker("dlq", "--by-error")
        self.assertIn("4 causes", said)
        self.assertRegex(said, rf" 3  --like {red.pk} +\\x1b\[31m red\n +3  other")
        self.assertNotIn("\x1b", said)
        self.assertNotIn(f"--like {unpaid[-1].pk} ", said)


class LikeTests(VerbCase):
    @tag("exhaustive")
    @mock.patch.multiple(operate, CHUNK=3, READ_AHEAD=6)
    def test_requeue_and_discard_apply_to_one_cause(self):
        unavailable, unpaid = outage()
        elsewhere = died_of(unavailable[0].last_error, unpaid[0].last_error, task="shop.refund")
        stderr = io.StringIO()
        nobroker("dlq", "--requeue", "--like", str(unavailable[3].pk), "--yes", stderr=stderr)
        self.assertIn("Cause: builtins.ValueError: API returned 503 for …", stderr.getvalue())
        self.assertCountEqual(Job.objects.filter(state="ready"), unavailable)
        done = as_json("dlq", "--discard", "--like", str(unpaid[0].pk), "--yes")
        self.assertEqual(done, {"discarded": 10})
        self.assertCountEqual(Job.objects.dead(), elsewhere)

    @tag("exhaustive")
    def test_like_is_a_filter_of_list_retry_cancel_and_skip(self):
        down, unpaid = (fail(2, error=OSError(text)) for text in ("503 down", "402 unpaid"))
        [letter], [other] = (
            died_of(text, error_class="builtins.OSError") for text in ("503 down", "402 unpaid")
        )
        like = str(letter.pk)
        self.assertEqual(ids("list", "--like", like), [job.pk for job in [*down, letter]])
        nobroker("retry", "--like", like, "--yes")
        self.assertCountEqual(Job.objects.due(), down)
        nobroker("cancel", "--like", str(other.pk), "--yes")
        nobroker("skip", "--like", like, "--yes")
        self.assertCountEqual(Job.objects.filter(state="cancelled"), [*unpaid, letter])

    def test_unknown_job_or_one_without_an_error_changes_nothing(self):
        letters, job = dead(2), Queue().enqueue(1)
        command = ("dlq", "--discard", "--yes", "--like")
        self.assertIn("No job has the ID or key 0", self.refused(*command, "0", code=1))
        self.assertIn(f"{job}, because it has no error", self.refused(*command, str(job.pk)))
        self.refused(*command, "")
        self.assertCountEqual(Job.objects.dead(), letters)


@tag("exhaustive")
class FilterTests(VerbCase):
    def test_search_finds_messages_but_no_secrets(self):
        [job] = dead(payload_text='{"password": "hunter2"}', last_error="hunter2 is 100% wrong")
        dead(last_error="1000 wrong")
        self.assertEqual(ids("dlq", "--search", "100% WRONG"), [job.pk])
        self.assertEqual(ids("dlq", "--search", "hunter"), [])

    def test_empty_search_changes_nothing(self):
        letters = dead(2)
        self.assertIn("is empty", self.refused("dlq", "--discard", "--yes", "--search", ""))
        self.assertCountEqual(Job.objects.dead(), letters)

    def test_times_are_filtered_to_the_minute(self):
        jobs = dead(3)
        for job, minute in zip(jobs, (14, 15, 16), strict=True):
            alter(job, finished_at=datetime(2026, 1, 31, 3, minute, tzinfo=UTC))
        times = ("--since", "2026-01-31 03:15Z", "--before", "2026-01-31T04:16+01:00")
        self.assertEqual(ids("dlq", *times), [jobs[1].pk])
        self.assertIn("is not a time", self.refused("dlq", "--since", "yesterday"))

    def test_empty_result_says_how_many_dead_letters_there_are(self):
        self.assertEqual(nobroker("dlq"), "There are no dead letters.\n")
        dead(2)
        for args in ((), ("--by-error",), ("--requeue",), ("--discard",)):
            said = nobroker("dlq", *args, "--error", "Timeout")
            self.assertIn("No dead letters match (2 in all).", said)
