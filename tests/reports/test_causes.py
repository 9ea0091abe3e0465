"""Which messages count as one cause: those that libraries raise, and awkward ones."""

import json
import smtplib
import subprocess
import uuid
from unittest import mock

import requests
import urllib3
from botocore.exceptions import ClientError
from django.contrib.auth.models import User
from django.db import DatabaseError, connection, transaction
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import QueueError, transitions
from django_nobroker.models import Job
from django_nobroker.models.membership import Among
from django_nobroker.reports.errors import causes
from django_nobroker.reports.jobs import summaries
from django_nobroker.values.failures import Failure
from tests.admin.letters import dead, died_of


def texts(*lines):
    """Return the count of each cause of these messages, by its text."""
    return {cause.text: len(cause.ids) for cause in causes.tally(enumerate(lines))}


def counts(most=None):
    found = causes.by_group(Job.objects.using("default").dead(), most)
    return {cause.text: len(cause.ids) for group in found.values() for cause in group}


class PatternTests(SimpleTestCase):
    def test_word_with_few_values_is_kept_and_one_with_many_is_blanked(self):
        lines = [f"API returned {429 if n % 4 else 500} for order {n}" for n in range(40)]
        self.assertEqual(
            texts(*lines),
            {"API returned 429 for order …": 30, "API returned 500 for order …": 10},
        )

    def test_rare_statuses_do_not_merge_the_common_ones(self):
        statuses = [503] * 300 + [402] * 50 + [*range(404, 420)]
        found = texts(*(f"status {status}" for status in statuses))
        self.assertEqual((found["status 503"], found["status 402"], len(found)), (300, 50, 18))

    def test_a_handful_of_jobs_are_split_by_status_but_not_by_address(self):
        lines = [f"got {status} from /pay/{n}" for n, status in enumerate((402, 429, 503))]
        self.assertEqual(set(texts(*lines)), {f"got {status} from …" for status in (402, 429, 503)})
        self.assertEqual(texts("no ann@x.org", "no bea@x.org", "no kim@x.org"), {"no …": 3})

    def test_memory_addresses_are_blanked_even_if_they_repeat(self):
        lines = [f"<Socket at 0x7f3a5c00{n % 2}e80> closed" for n in range(10)]
        self.assertEqual(texts(*lines), {"<Socket at …> closed": 10})

    def test_ids_without_a_digit_are_blanked(self):
        lines = ["req_vcRCQXKPKllcks declined", "req_a1B2c3D4e5F6g7 declined"]
        self.assertEqual(texts(*lines), {"… declined": 2})

    def test_names_are_blanked_only_if_they_do_not_repeat(self):
        names = ["ann", "bea", "kim", "lou", "max"]
        self.assertEqual(texts(*(f"no user '{name}'" for name in names)), {"no user '…'": 5})
        self.assertEqual(len(texts(*(f"no field '{name}'" for name in names * 2))), 5)
        self.assertEqual(len(texts(*(f"no field '{name}'" for name in names[:3]))), 3)

    def test_name_is_not_merged_with_ids_in_its_place(self):
        lines = [f"no '{n}'" for n in range(1000, 1030)]
        self.assertEqual(texts(*lines, "no 'locale'"), {"no '…'": 30, "no 'locale'": 1})

    def test_urls_are_told_apart_by_host_but_not_by_id(self):
        lines = [f"503 https://{host}/shops/{n % 3}" for host in "ab" for n in range(12)]
        self.assertEqual(texts(*lines), {"503 https://a…": 12, "503 https://b…": 12})

    def test_hosts_of_a_few_jobs_stay_apart(self):
        self.assertEqual(len(texts(*(f"503 https://{host}.example" for host in "aab"))), 2)

    def test_positions_amounts_and_row_values_are_blanked(self):
        for form in ("bad line {}", "wait {} seconds", "Key (name)=(Ann {} Lee) exists"):
            with self.subTest(form):
                self.assertEqual(len(texts(form.format(1), form.format(2))), 1)

    def test_five_statuses_of_five_jobs_stay_apart(self):
        self.assertEqual(len(texts(*(f"got {n}" for n in (402, 404, 429, 500, 503)))), 5)

    def test_words_end_without_spaces(self):
        for form in (
            "订单{n}失败，状态{status}",
            '{{"id":{n},"status":{status}}}',
            "رمز {status} طلب {n}",
        ):
            with self.subTest(form):
                lines = [form.format(n=n, status=503 if n % 3 else 402) for n in range(30)]
                self.assertEqual(list(texts(*lines).values()), [20, 10])

    def test_key_matches_exactly_the_lines_of_its_cause(self):
        lines = [f"got {503 if n % 2 else 402} for {n}" for n in range(30)]
        lines += ["got 503 for …", "got 503 for", "got 503 for 1 2", "", "%", "_"]
        for cause in causes.tally(enumerate(lines)):
            matched = [n for n, line in enumerate(lines) if causes.with_key(line, [cause.key])]
            self.assertEqual(matched, cause.ids)

    def test_estimates_have_two_significant_digits(self):
        self.assertEqual(causes.estimate(4321, 5000, 100_000), 86_000)
        self.assertEqual(causes.estimate(4321, 5000, 5000), 4321)
        self.assertEqual(causes.estimate(5000, 5000, 5990), 5990)


def http_error(status, reason):
    def fail(n):
        response = requests.Response()
        response.status_code, response.reason = status, reason
        response.url = f"https://pay.example/v1/charges/{uuid.uuid4()}?attempt={n}"
        response.raise_for_status()

    return fail


def unreachable(reason):
    def fail(n):
        pool = urllib3.HTTPSConnectionPool("pay.example", 443)
        cause = urllib3.exceptions.NewConnectionError(
            pool._new_conn(), f"Failed to establish a new connection: {reason}"
        )
        error = urllib3.exceptions.MaxRetryError(pool, f"/v1/charges/{n}/capture", cause)
        raise requests.ConnectionError(error)

    return fail


def refused(code, text):
    def fail(n):
        raise smtplib.SMTPRecipientsRefused({f"user{n}@example.org": (code, text)})

    return fail


def aws(code, text):
    def fail(n):
        raise ClientError({"Error": {"Code": code, "Message": text.format(n)}}, "GetObject")

    return fail


def exits(status):
    def fail(n):
        raise subprocess.CalledProcessError(status, ["convert", f"/srv/{uuid.uuid4()}.png"])

    return fail


def execute(query):
    def fail(n):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(query)

    return fail


def duplicate(n):
    User.objects.create(username=f"user{n}")
    with transaction.atomic():
        User.objects.create(username=f"user{n}")


@tag("exhaustive")
class LibraryTests(TestCase):
    def assert_told_apart(self, *failures):
        """Let each function fail for several jobs, and expect exactly one cause for each."""
        expected = []
        for fail in failures:
            errors = []
            for n in range(1000, 1012):
                with self.assertRaises(
                    (OSError, ClientError, DatabaseError, subprocess.SubprocessError)
                ) as caught:
                    fail(n)
                errors.append(Failure.of(caught.exception))
            jobs = [dead(error_class=one.error_class, last_error=one.message)[0] for one in errors]
            expected.append([job.pk for job in jobs])
        found = causes.by_group(Job.objects.using("default").dead()).values()
        self.assertEqual(sorted(sorted(one.ids) for group in found for one in group), expected)

    def test_requests(self):
        self.assert_told_apart(
            http_error(503, "Service Unavailable"),
            http_error(402, "Payment Required"),
            http_error(500, ""),
            http_error(502, ""),
            unreachable("[Errno 111] Connection refused"),
            unreachable("[Errno 113] No route to host"),
        )
        self.assertTrue(any("No route to host" in text for text in counts()))

    def test_smtplib(self):
        self.assert_told_apart(refused(550, b"5.1.1 Rejected"), refused(451, b"4.7.1 Rejected"))

    def test_boto3(self):
        self.assert_told_apart(
            aws("NoSuchKey", "The key uploads/{}.pdf does not exist."),
            aws("SlowDown", "Please reduce your request rate."),
            aws("403", "Error"),
            aws("404", "Error"),
        )

    def test_subprocess(self):
        self.assert_told_apart(exits(1), exits(2), exits(-9))

    def test_database_driver(self):
        self.assert_told_apart(
            duplicate, execute("SELECT * FROM missing"), execute("SELECT missing FROM auth_user")
        )


class ReadingTests(TestCase):
    def test_only_the_first_two_lines_count(self):
        died_of("invalid\ntotal\nfor Ann", "invalid\n\ntotal\nfor Bea", "invalid\nemail")
        self.assertEqual(counts(), {"invalid – total": 2, "invalid – email": 1})

    def test_indented_json_counts_as_one_line(self):
        died_of(*(f"Refused:\n{json.dumps({'why': why}, indent=2)}" for why in ("a", "a", "b")))
        self.assertEqual(list(counts().values()), [2, 1])

    def test_empty_messages_are_one_cause(self):
        died_of(None, "", "ValueError", " \n ")
        self.assertEqual(counts(), {"": 4})

    def test_huge_messages_are_grouped_by_their_start(self):
        died_of(*(f"row {10**n} is bad: {'horrible ' * 20_000}" for n in range(4, 8)))
        [(text, count)] = counts().items()
        self.assertEqual((count, len(text)), (4, causes.MAX_PATTERN + 1))

    def test_causes_are_the_same_whether_or_not_secrets_are_equal(self):
        for padding in ("", "x" * 20_000):
            for secrets in (["swordfish"] * 3, ["swordfish", "tuna-1234", "a/longer@secret"]):
                with self.subTest(secrets=secrets, is_large=bool(padding)):
                    transitions.delete(Job.objects.all())
                    for secret in secrets:
                        payload = json.dumps({"password": secret, "padding": padding})
                        dead(payload_text=payload, last_error=f"{secret} was refused")
                    self.assertEqual(counts(), {"●●●●●● was refused": 3})

    @tag("exhaustive", "locks")
    def test_sample_covers_small_groups_and_all_parts_of_large_ones(self):
        died_of(*["old"] * 100, *["new"] * 100)
        died_of("rare", "rare", queue="sync")
        found = counts(most=42)
        self.assertEqual((found["rare"], found["old"] + found["new"]), (2, 40))
        self.assertAlmostEqual(found["old"], 20, delta=3)

    def test_large_payloads_end_a_sample_early_but_not_an_exact_count(self):
        dead(5, payload_text=json.dumps("x" * 20_000))
        with mock.patch.object(summaries, "BUDGET", 30_000):
            self.assertEqual((counts(most=100), counts()), ({"no": 2}, {"no": 5}))

    def test_deleted_job_has_no_cause(self):
        [job] = dead()
        lines = causes.first_lines("default", [job.pk + 1, job.pk], None)
        self.assertEqual([cause.ids for cause in causes.tally(lines.items())], [[job.pk]])

    def test_job_without_an_error_has_no_cause(self):
        [job] = dead(error_class="", last_error=None)
        with self.assertRaisesMessage(QueueError, f"job {job.pk} in queue emails"):
            causes.like(job, Job.objects.using("default").all())


class AmongTests(TestCase):
    @tag("exhaustive")
    def test_more_ids_than_a_query_may_have_parameters(self):
        first, second, third = dead(3)
        jobs = Job.objects.filter(Among([first.pk, *range(third.pk, third.pk + 70_000)]))
        self.assertEqual(transitions.requeue(jobs), 2)
        self.assertEqual(list(Job.objects.dead()), [second])

    def test_query_for_a_chunk_lists_only_the_ids_in_both(self):
        jobs = Job.objects.filter(Among([70_001, 70_002])).row_by_row([70_002, 70_003])
        self.assertIn("IN (70002)", str(jobs.query))
