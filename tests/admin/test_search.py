"""Finding a job by its subject, its task, an earlier error or its finish time."""

import json
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.contrib.auth.models import User
from django.db import connection
from django.test import TestCase, override_settings, tag
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Attempt, Job
from django_nobroker.reports.jobs import summaries
from django_nobroker.reports.search import text_search
from django_nobroker.transitions.settle import INTERRUPTED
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


@tag("exhaustive", "pages")
class NameTests(SearchCase):
    @mock.patch.multiple(scanning, LOOKED_THROUGH=2, MASKED=2)
    @tag("exhaustive", "pages")
    def test_number_of_a_subject_finds_a_job_of_any_age(self):
        [old] = dead(subject="auth.user:47110000")
        dead(3, subject="auth.user:147110000")
        self.assert_finds([old.pk], "47110000", "user:47110000", "auth.User:47110000")
        self.assert_finds([old.pk], "#47110000", "user 47110000", "User #47110000")
        self.assert_finds([], "7110000", "group:47110000")
        with mock.patch.object(text_search, "MOST_FOUND", 1):
            self.assertEqual(self.listed(LETTERS, q="47110000"), [old.pk])

    def test_subject_that_is_no_model_is_found_by_its_last_part(self):
        self.assert_finds([ended(subject="ticket:A-17")], "a-17")

    def test_last_part_of_a_subject_may_have_capitals_outside_ascii(self):
        self.assert_finds([ended(subject="customer:Özdemir")], "Özdemir")

    @tag("exhaustive", "pages")
    def test_identifier_in_a_subject_matches_only_as_a_whole(self):
        job = ended(subject="files.report:sales.q17")
        self.assert_finds([job], "sales.q17", "report:sales.q17")
        self.assert_finds([], "q17")

    @tag("exhaustive", "pages")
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
    @tag("exhaustive", "pages")
    def test_recovered_job_is_found_by_the_error_of_any_attempt(self):
        job = ended(Failure("smtplib.Busy", "Try later"), wrapped("No route"), Failure("X", "last"))
        ended(Failure("X", "other"))
        self.assert_finds([job], "try later", "smtplib.busy", "no route")
        self.assertContains(self.client.get(JOBS, {"q": "zz"}), "the errors of all attempts")

    @tag("lengthy")
    @mock.patch.object(scanning, "MASKED", 2)
    def test_jobs_that_never_failed_do_not_use_up_the_search_of_errors(self):
        job = ended(wrapped("No route"))
        Queue().enqueue_many(range(3))
        self.assert_finds([job], "no route")

    @tag("lengthy")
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

    @tag("lengthy")
    def test_dead_letters_are_searched_by_their_last_error(self):
        job = ended(Failure("X", "outage"), state="dead", last_error="No such customer")
        self.assert_finds([job], "outage")
        self.assertEqual(self.listed(LETTERS, q="outage"), [])
        self.assertContains(self.client.get(CAUSES, {"q": "x"}), "and the last error")

    @tag("exhaustive", "pages")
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


@tag("exhaustive", "pages")
class WordTests(SearchCase):
    def call(self, *args, task="shop.send_invoice", failures=(), **columns):
        payload = {"args": [], "kwargs": dict(zip("ab", args, strict=False))}
        return ended(*failures, payload=payload, task=task, **columns)

    def assert_lists(self, ids, *texts):
        for user in (self.root, self.viewer):
            self.client.force_login(user)
            for text in texts:
                self.assertEqual(self.listed(q=text), ids, (user, text))

    def notes(self, text):
        jobs = self.client.get(JOBS, {"q": text}).context["cl"].result_list
        return {job.pk: job.match_note for job in jobs}

    def test_every_word_must_match_some_part_of_the_job(self):
        job = self.call(47110000, "Ann Lee", failures=[wrapped("No route")])
        self.call(5)
        other = self.call(47110000, task="shop.refund")
        self.assert_lists([job], "send_invoice 47110000", "send_invoice(47110000)", "lee ann")
        self.assert_lists([job], 'send_invoice(47110000, "Ann Lee")', "route #47110000")
        self.assert_lists([other, job], "#47110000")
        self.assert_lists([], "refund lee", '""', "( , )")

    @tag("exhaustive")
    def test_list_searches_like_the_admin_and_dlq_only_for_the_whole_text(self):
        job = self.call("Ann Lee", state="dead")
        for text in ("lee ann", "send_invoice lee", f"job {job}", f"#{job}"):
            self.assert_lists([job], text)
            self.assertEqual([row["id"] for row in as_json("list", "--search", text)], [job])
            self.assertEqual(as_json("dlq", "--search", text), [])

    @tag("exhaustive")
    def test_quotes_make_a_phrase_unless_they_are_left_open(self):
        first, second = self.call("Dr Ann O'Lee"), self.call("O'Lee, Ann, Dr")
        self.assert_lists([first], '"dr ann"', "'dr ann' o'lee", "“dr ann”")
        self.assert_lists([second, first], '"dr ann', "'dr ann")

    @tag("exhaustive")
    def test_id_matches_only_as_the_whole_text(self):
        job = self.call()
        mention = self.call("job", job)
        self.assert_lists([job], f"job {job}", f"Job #{job}")
        self.assert_lists([mention, job], f"#{job}")
        self.assert_lists([mention], f"send_invoice {job}")

    @mock.patch.multiple(scanning, LOOKED_THROUGH=2, MASKED=2)
    @tag("exhaustive")
    def test_subject_among_words_finds_a_job_of_any_age(self):
        job = self.call("Ann", subject="auth.user:4711")
        self.call(task="shop.refund", subject="auth.user:4711")
        dead(3)
        self.assert_lists([job], "send_invoice 4711", "4711 ann", "send_invoice user 4711")

    @tag("exhaustive")
    def test_part_of_a_name_is_offered_but_does_not_match(self):
        self.call(503)
        for text, offer in (("invoice 503", "send_invoice+503"), ("send invoice", "send_invoice")):
            self.assert_lists([], text)
            self.assertContains(self.client.get(JOBS, {"q": text}), f'href="?q={offer}"')
        self.assertNotContains(self.client.get(JOBS, {"q": "send_invoice"}), "Did you mean")

    def test_search_that_would_find_nothing_is_not_offered(self):
        self.call(503)
        self.assertContains(self.client.get(JOBS, {"q": "invoice 503"}), "Did you mean")
        for query in ({"q": "invoice 404"}, {"q": "invoice 503", "state": "running"}):
            self.assertNotContains(self.client.get(JOBS, query), "Did you mean")

    def test_row_says_if_only_its_id_or_an_earlier_error_matched(self):
        job = self.call()
        about = self.call(subject=f"auth.user:{job}")
        recovered = self.call(failures=[Failure("X", f"No user {job}")])
        self.assertEqual(
            self.notes(job),
            {job: "Matched by its job ID", about: "", recovered: "Matched by an earlier error"},
        )
        self.assertEqual(set(self.notes("send_invoice").values()), {""})

    def test_confirmation_shows_the_job_that_only_its_id_matched(self):
        older = Queue().enqueue_many([0] * 20)
        job = Queue().enqueue({}, subject="auth.user:other")
        self.client.force_login(self.root)
        data = {"action": "cancel", "index": 0, "select_across": 1, "_selected_action": job.pk}
        # In the second selection, the job is at neither end.
        for more, rows in ((2, 3), (20, 11)):
            Job.objects.filter(pk__in=[one.pk for one in older[: more - 2]]).update(
                payload_text=str(job.pk)
            )
            Queue().enqueue_many([job.pk] * more)
            page = self.client.post(f"{JOBS}?q={job.pk}", data)
            self.assertContains(page, "Matched by its job ID", count=1)
            self.assertContains(page, "auth.user:other")
            self.assertContains(page, "nobroker-arguments", count=rows)
        self.assertContains(page, "<dd>default<")
        self.assertContains(page, " 41 jobs</button>")

    def test_no_word_confirms_a_guess_at_a_secret(self):
        job = ended(
            Failure("X", f"refused {SECRET}"), payload={"password": SECRET}, subject="auth.user:7"
        )
        for text in ("refused fish", "auth.user:7 fish", '"refused sword"', "'fish'"):
            for user, found in ((self.viewer, []), (self.root, [job])):
                self.client.force_login(user)
                self.assertEqual(self.listed(q=text), found, text)

    def test_long_text_is_searched_as_a_whole_or_refused(self):
        words = [f"w{number}" for number in range(1000)]
        self.assert_lists([self.call(" ".join(words))], " ".join(words[:200]))
        for some, answer in ((words[200::-1], "must match as a whole"), (words, "is too long")):
            with CaptureQueriesContext(connection) as queries:
                page = self.client.get(JOBS, {"q": " ".join(some)})
            self.assertContains(page, answer)
            self.assertEqual(page.context["cl"].result_count, 0)
            self.assertLess(len(queries), 30)

    @mock.patch.multiple(scanning, LOOKED_THROUGH=3, MASKED=2)
    def test_one_line_says_that_jobs_were_left_out(self):
        job = self.call(pk=dead(5)[0].pk + 5000)
        for user in (self.root, self.viewer):
            self.client.force_login(user)
            page = self.client.get(JOBS, {"q": job})
            self.assertContains(page, "nobroker-searched", count=1)
            self.assertNotContains(page, "nobroker-note")


@override_settings(TIME_ZONE="UTC")
class FailureTimeTests(SearchCase):
    HOUR = {"failed_since": "2026-01-31T02:00", "failed_before": "2026-01-31T03:00"}

    def failed(self, *minutes, error="X", **columns):
        job = Job.objects.create(payload_text="1", **columns)
        for minute in minutes:
            end = TWO + timedelta(minutes=minute)
            Attempt.objects.create(job=job, fence=1, number=1, ended_at=end, error_class=error)
        return job.pk

    @tag("lengthy")
    def test_jobs_in_any_state_are_found_by_a_failed_attempt(self):
        waiting = self.failed(0, 1, task="shop.pay")
        done = self.failed(59, state="done", finished_at=TWO + timedelta(days=1))
        around = self.failed(-1, 60)
        self.failed(30, error=INTERRUPTED)
        self.assertEqual(self.listed(**self.HOUR), [done, waiting])
        self.assertEqual(self.listed(**self.HOUR, task="shop.pay"), [waiting])
        self.assertEqual(self.listed(failed_before="2026-01-31T02:00"), [around])
        self.assertContains(self.client.get(JOBS, self.HOUR), "Attempt failed before:")

    @tag("lengthy")
    @mock.patch.object(scanning, "LOOKED_THROUGH", 2)
    def test_page_says_if_the_period_may_have_older_attempts(self):
        old, new = self.failed(1), self.failed(20, 21)
        self.assertEqual(self.listed(**self.HOUR), [new])
        self.assertEqual(self.listed(**self.HOUR, depth="all"), [new, old])
        self.assertContains(self.client.get(JOBS, self.HOUR), "newest 2 failed attempts")
        later = self.client.get(JOBS, {"failed_since": "2026-01-31T02:10"})
        self.assertNotContains(later, "were searched")

    def test_bad_time_is_explained_and_selects_nothing(self):
        self.failed(1)
        query = {**self.HOUR, "failed_before": "soon"}
        self.assertEqual(self.listed(**query), [])
        self.assertContains(self.client.get(JOBS, query), "is not a time such as")


@override_settings(TIME_ZONE="UTC")
class TimeTests(SearchCase):
    @tag("exhaustive", "pages")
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

    @tag("exhaustive", "pages")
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
