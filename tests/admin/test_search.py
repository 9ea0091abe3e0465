"""Finding a job by its subject, its task, an earlier error or its finish time."""

import json
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.contrib.auth.models import User
from django.db import connection
from django.test import TestCase, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Attempt, Job
from django_nobroker.reports import search, summaries
from django_nobroker.values.failures import Failure
from tests.support.admin.users import staff
from tests.support.commands import as_json

from .letters import EVIL, dead

JOBS = reverse("admin:nobroker_job_changelist")
LETTERS = reverse("admin:nobroker_deadletter_changelist")
CAUSES = reverse("admin:nobroker_deadletter_groups")
TWO = datetime(2026, 1, 31, 2, tzinfo=UTC)
SECRET = "swordfish-7"


def ended(*failures, payload=None, state="done", minute=0, **columns):
    """Insert a finished job with these failed attempts, and return its ID."""
    end = TWO + timedelta(minutes=minute)
    job = Job.objects.create(
        payload_text=json.dumps(payload), state=state, finished_at=end, **columns
    )
    for number, one in enumerate(failures, 1):
        texts = {"error_class": one.error_class, "message": one.message, "traceback": one.traceback}
        Attempt.objects.create(job=job, fence=number, number=number, **texts)
    return job.pk


def wrapped(message):
    try:
        raise RuntimeError("Could not send") from OSError(message)
    except RuntimeError as error:
        return Failure.of(error)


class SearchCase(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.viewer, cls.root = staff("view_job"), User.objects.create_superuser("root")

    def setUp(self):
        self.client.force_login(self.viewer)

    def listed(self, url=JOBS, **query):
        return [job.pk for job in self.client.get(url, query).context["cl"].result_list]

    def assert_finds(self, ids, *words):
        """Check the admin, with and without `unmask_job`, and the command."""
        for word in words:
            with self.subTest(word=word):
                for user in (self.root, self.viewer):
                    self.client.force_login(user)
                    self.assertEqual(self.listed(q=word), ids, user)
                self.assertEqual([row["id"] for row in as_json("list", "--search", word)], ids)


class NameTests(SearchCase):
    @mock.patch.multiple(scanning, LOOKED_THROUGH=2, MASKED=2)
    def test_number_of_a_subject_finds_a_job_of_any_age(self):
        [old] = dead(subject="auth.user:47110000")
        dead(3, subject="auth.user:147110000")
        self.assert_finds([old.pk], "47110000", "user:47110000", "auth.User:47110000")
        self.assert_finds([old.pk], "#47110000", "user 47110000", "User #47110000")
        self.assert_finds([], "7110000", "group:47110000")
        with mock.patch.object(search, "MOST_FOUND", 1):
            self.assertEqual(self.listed(LETTERS, q="47110000"), [old.pk])

    def test_subject_that_is_no_model_is_found_by_its_last_part(self):
        self.assert_finds([ended(subject="ticket:A-17")], "a-17")

    def test_last_part_of_a_subject_may_have_capitals_outside_ascii(self):
        self.assert_finds([ended(subject="customer:Özdemir")], "Özdemir")

    def test_identifier_in_a_subject_matches_only_as_a_whole(self):
        job = ended(subject="files.report:sales.q17")
        self.assert_finds([job], "sales.q17", "report:sales.q17")
        self.assert_finds([], "q17")

    def test_task_is_found_by_whole_parts_of_its_path(self):
        job = ended(task="shop.tasks.send_mail")
        ended(task="shop.tasks.resend_mail")
        self.assert_finds([job], "send_mail", "Tasks.Send_Mail", "shop.tasks.send_mail")
        self.assert_finds([], "mail", "send%", "send_mai_", "\\")

    @override_settings(NOBROKER={"HANDLER": "shop.work", "QUEUES": {"a": {"HANDLER": "shop.post"}}})
    def test_handler_finds_only_the_jobs_that_it_runs(self):
        own, other = ended(queue="a"), ended(queue="b")
        ended(queue="a", task="shop.pay")
        self.assert_finds([own], "post")
        self.assert_finds([other], "shop.work")


class AttemptTests(SearchCase):
    def test_recovered_job_is_found_by_the_error_of_any_attempt(self):
        job = ended(Failure("smtplib.Busy", "Try later"), wrapped("No route"), Failure("X", "last"))
        ended(Failure("X", "other"))
        self.assert_finds([job], "try later", "smtplib.busy", "no route")
        self.assertContains(self.client.get(JOBS, {"q": "x"}), "the errors of all attempts")

    @mock.patch.object(scanning, "MASKED", 2)
    def test_jobs_that_never_failed_do_not_use_up_the_search_of_errors(self):
        job = ended(wrapped("No route"))
        Queue().enqueue_many(range(3))
        self.assert_finds([job], "no route")

    @mock.patch.object(summaries, "BUDGET", summaries.MAX_FETCHED)
    def test_recovered_jobs_with_large_payloads_do_not_end_the_search(self):
        older = ended(Failure("X", "outage"), payload={"name": "Ann"})
        large = [
            ended(Failure("X", "outage"), payload="x" * summaries.MAX_FETCHED) for _ in range(3)
        ]
        self.assertEqual(self.listed(q="ann"), [older])
        self.assertEqual(self.listed(q="outage"), [large[-1], older])
        rows = as_json("list", "--search", "outage")
        self.assertEqual([row["id"] for row in rows], [*large[::-1], older])

    @mock.patch.object(scanning, "MASKED", 1)
    def test_superuser_searches_the_messages_of_the_whole_scan_window(self):
        jobs = [ended(Failure("X", "outage")) for _ in range(3)]
        self.client.force_login(self.root)
        self.assertEqual(self.listed(q="outage"), jobs[::-1])

    def test_dead_letters_are_searched_by_their_last_error(self):
        job = ended(Failure("X", "outage"), state="dead", last_error="No such customer")
        self.assert_finds([job], "outage")
        self.assertEqual(self.listed(LETTERS, q="outage"), [])
        self.assertContains(self.client.get(CAUSES, {"q": "x"}), "and the last error")

    def test_no_search_reveals_a_secret_in_an_earlier_error(self):
        payload, refused = {"password": SECRET}, Failure("X", f"refused {SECRET}")
        cut_in_secret = "refused".ljust(summaries.MAX_FETCHED - 6) + SECRET
        jobs = [
            ended(refused, Failure("X", "later"), payload=payload),
            ended(refused, payload={**payload, "pad": "x" * summaries.MAX_FETCHED}),
            ended(refused, metadata_text=json.dumps(payload)),
            ended(wrapped(refused.message), Failure("X", "later"), payload=payload),
            ended(Failure("X", f"refused https://ann:{SECRET}@example.org/")),
            ended(Failure("X", cut_in_secret), payload=payload),
        ][::-1]
        self.assert_finds(jobs, "refused")
        for guess in (SECRET, SECRET[:6]):
            with CaptureQueriesContext(connection) as queries:
                self.assertEqual(self.listed(q=guess), [])
                sent = [one["sql"] for one in queries if "nobroker_attempt" in one["sql"]]
            self.assertTrue(sent)
            self.assertNotIn(guess, "".join(sent))
            self.assertEqual(self.listed(q=guess, depth="all"), [])
            self.assertEqual(as_json("list", "--search", guess), [])
        self.client.force_login(self.root)
        self.assertEqual(self.listed(q=SECRET), jobs)


@override_settings(TIME_ZONE="UTC")
class TimeTests(SearchCase):
    def test_jobs_are_filtered_and_ordered_by_finish_time(self):
        states = {59: "done", 30: "dead", 20: "done", 0: "cancelled", -1: "done", 60: "done"}
        jobs = [ended(state=state, minute=minute) for minute, state in states.items()]
        Queue().enqueue({})
        hour = {"since": "2026-01-31T02:00", "before": "2026-01-31T03:00"}
        self.assertEqual(self.listed(**hour), jobs[:4])
        self.assertEqual(self.listed(**hour, state="dead"), [jobs[1]])
        self.assertContains(self.client.get(JOBS, hour), "<strong>Finished since:")
        self.assertContains(self.client.get(LETTERS, hour), "<strong>Failed since:")
        with mock.patch.object(scanning, "LOOKED_THROUGH", 2):
            self.assertEqual(self.listed(**hour), jobs[:2])
        rows = as_json("list", "--since", hour["since"], "--before", hour["before"])
        self.assertEqual([row["id"] for row in rows], jobs[:4])

    def test_bad_time_or_empty_range_is_explained_and_selects_nothing(self):
        dead()
        for query, message in (
            ({"since": EVIL}, "is not a time such as"),
            ({"before": "2026-02-30", "q": "no"}, "is not a time such as"),
            ({"since": "2026-01-31", "before": "2026-01-31"}, "The time range is empty"),
        ):
            self.assertEqual(self.listed(LETTERS, **query), [])
            for url in (JOBS, CAUSES):
                page = self.client.get(url, query)
                self.assertContains(page, message)
                self.assertNotContains(page, "<script>alert")

    def test_page_says_why_a_period_has_no_jobs(self):
        period = {"before": "2020-01-01"}
        self.assertContains(self.client.get(JOBS, period), "No matching job finished")
        self.assertContains(self.client.get(JOBS, {**period, "state": "due"}), "no finish time")
