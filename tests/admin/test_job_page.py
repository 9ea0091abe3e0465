"""The page of one job: what it tells, to whom, and of which size."""

import json
from datetime import UTC, datetime

from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin.detail.timeline import ATTEMPTS
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Attempt, Job
from tests.support.admin.jobs import SCRIPT, fail, page
from tests.support.admin.users import staff
from tests.support.rows import alter, insert

CANARY = "canary-5f3c\"é'"


class JobPageTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    def read(self, job):
        response = self.client.get(page(job))
        self.assertEqual(response.status_code, 200)
        return response.content.decode()

    def test_dead_job_page_shows_its_history(self):
        job = Queue("emails").enqueue({"to": "ann"}, max_attempts=2, job_id="mail-1", subject="x")
        fail(job, ValueError("the first"), delay=0)
        fail(job, KeyError("the second"))
        text = self.read(job)
        for told in ("Dead", "the first", "the second", "Traceback", "mail-1", "&quot;ann&quot;"):
            self.assertIn(told, text)
        self.assertLess(text.index("Attempt 2 failed"), text.index("Attempt 1 failed"))
        self.assertLess(text.index("Attempt 1 failed"), text.index("Enqueued"))

    def failures(self, *errors, payload=None):
        """Return the page of a job that has failed with these errors, and its entries for them."""
        job = Queue("emails").enqueue(payload, max_attempts=len(errors))
        for error in errors:
            fail(job, error, delay=0)
        response = self.client.get(page(job))
        return response, [entry for entry in response.context["timeline"].recent if entry.message]

    @tag("lengthy")
    def test_attempts_with_one_error_are_one_entry_that_has_each_traceback(self):
        response, [entry] = self.failures(*[OSError(SCRIPT)] * 21)
        self.assertEqual(entry.what, "21 attempts failed")
        inside = response.text.partition("Each attempt")[2].partition("</ol>")[0]
        for text in ("<time ", "<summary>Traceback", "OSError"):
            self.assertEqual(inside.count(text), 21)
        self.assertNotContains(response, "<script>alert")

    @tag("lengthy")
    def test_another_error_ends_a_run_of_attempts(self):
        _, entries = self.failures(*map(OSError, "aabaaa"))
        expected = ["3 attempts failed", "Attempt 3 failed", "2 attempts failed"]
        self.assertEqual([entry.what for entry in entries], expected)

    def test_errors_that_differ_only_in_a_secret_are_one_entry(self):
        secrets = {"password": "canary-one", "token": "canary-two"}
        response, entries = self.failures(*map(OSError, secrets.values()), payload=secrets)
        self.assertEqual(len(entries), 1)
        self.assertNotContains(response, "canary")

    @tag("lengthy")
    def test_long_tracebacks_end_a_page_early_and_continue_on_the_next(self):
        job = Queue("emails").enqueue({})
        Attempt.objects.bulk_create(
            Attempt(job=job, fence=number, number=number, message="m", traceback="a b\n" * 9000)
            for number in range(1, 15)
        )
        first = self.client.get(page(job))
        self.assertContains(first, "<strong>11 attempts failed")
        rest = self.client.get(page(job), {"before": first.context["timeline"].before})
        self.assertContains(rest, "<strong>3 attempts failed")

    def test_discard_stands_beside_retry_and_is_quieter(self):
        self.client.force_login(staff("view_job", "retry_job", "discard_job", name="ann"))
        response, _ = self.failures(OSError())
        state = response.text.partition('<section class="nobroker-state')[2].partition("</section")[
            0
        ]
        self.assertRegex(state, r'(?s)"button">Retry<.*nobroker-quiet nobroker-loses">Discard…')
        self.assertContains(response, "Discard…", count=1)

    @tag("exhaustive")
    def test_page_of_every_state_takes_few_queries(self):
        queue = Queue("emails")
        done, leased, ready = queue.enqueue(1), queue.enqueue(2), queue.enqueue(3)
        queue.ack(queue.lease_one())
        queue.lease_one()
        cancelled = queue.enqueue(4)
        queue.cancel(id=cancelled.id)
        alter(done, result='{"sent": 1}')
        for job in (done, leased, ready, cancelled):
            self.read(job)  # warms what Django caches
            with self.subTest(job=job.id), CaptureQueriesContext(connection) as queries:
                self.read(job)
            self.assertLessEqual(sum("SAVEPOINT" not in one["sql"] for one in queries), 16)
            # Inside a transaction, the logs are read in a savepoint.
            self.assertLessEqual(len(queries), 16 + 2)
        self.assertIn("&quot;sent&quot;: 1", self.read(done))

    def test_row_content_is_escaped(self):
        job = Queue("emails").enqueue({SCRIPT: SCRIPT}, job_id=SCRIPT, subject=SCRIPT)
        alter(
            job,
            task=SCRIPT,
            backend=SCRIPT[:60],
            state="dead",
            finished_at=Ahead(0),
            leased_by=SCRIPT,
            error_class=SCRIPT,
            last_error=SCRIPT,
            progress=0.5,
            progress_note=SCRIPT,
            result=SCRIPT,
        )
        Attempt.objects.create(
            job=job,
            fence=1,
            number=1,
            worker=SCRIPT,
            error_class=SCRIPT,
            message=SCRIPT,
            traceback=SCRIPT,
        )
        text = self.read(job)
        self.assertGreater(text.count("&lt;script&gt;alert("), 10)
        self.assertNotIn("<script>alert(", text)
        self.assertNotIn("{{ 14", text)

    @tag("lengthy")
    def test_secrets_are_hidden_without_the_unmask_permission(self):
        job = Queue("emails").enqueue({"password": CANARY, "to": "ann"}, max_attempts=1)
        fail(job, ValueError(f"{CANARY} refused, and {json.dumps(CANARY)}, and {CANARY!r}"))
        alter(job, progress_note=CANARY, result=json.dumps({"token": "other-canary", "a": CANARY}))
        addresses = [page(job), page(job, "text", "payload"), page(job, "text", "result")]
        addresses += [page(job, "text", "error")]
        addresses += [page(job, "text", f"traceback-{job.failed_attempts.get().pk}")]
        for address in addresses:
            with self.subTest(address=address):
                response = self.client.get(address)
                self.assertEqual(response.status_code, 200)
                self.assertNotIn("canary", response.content.decode())
        self.client.force_login(staff("view_job", "unmask_job", name="root"))
        self.assertIn("canary-5f3c", self.read(job))

    @tag("exhaustive", "pages")
    def test_page_opens_for_malformed_rows(self):
        deep = "[" * 5000 + "]" * 5000
        rows = {
            "not json": {"payload": "{not json"},
            "empty": {"payload": ""},
            "deep": {"payload": deep, "result": deep},
            "a surrogate": {"payload": '"\\ud800 \\u202e \\u0000"', "result": '"\\udfff"'},
            "numbers": {"payload": "[1e999, 123456789012345678901234567890]"},
            "a long number": {"payload": "9" * 5000},
            "absurd": {
                "attempts": 32767,
                "max_attempts": 1,
                "fence": 2**62 - 1,
                "progress": 1e-300,
            },
        }
        for name, columns in rows.items():
            with self.subTest(row=name):
                insert(**columns)
                job = Job.objects.latest("id")
                self.read(job)
                alter(job, available_at=datetime(9999, 12, 30, tzinfo=UTC))
                self.read(job)
                alter(job, state="dead", finished_at=Ahead(0), last_error="the end")
                self.assertIn("Dead", self.read(job))
                self.assertEqual(self.client.get(page(job, "text", "payload")).status_code, 200)

    @tag("exhaustive")
    def test_page_size_is_bounded_for_huge_texts(self):
        long = "long line\n" * 500_000
        job = Queue("emails").enqueue({"text": long, "password": "hunter2"})
        alter(job, last_error=long, result=json.dumps(long))
        attempts = [
            Attempt(job=job, fence=number, number=1, message="m", traceback=long[: 10 * number])
            for number in range(5000, 5100)
        ]
        Attempt.objects.bulk_create(attempts, batch_size=100)
        text = self.read(job)
        self.assertLess(len(text), 1_000_000)
        self.assertIn("characters are not shown", text)
        whole = self.client.get(page(job, "text", "error"))
        self.assertEqual(whole.content.decode(), long)
        self.assertIn("attachment", whole["Content-Disposition"])

    @tag("lengthy")
    def test_all_attempts_can_be_seen_a_page_at_a_time(self):
        job = Queue("emails").enqueue({})
        Attempt.objects.bulk_create(
            Attempt(job=job, fence=number, number=number, message=f"error {number}.")
            for number in range(1, 2 * ATTEMPTS + 2)
        )
        seen, before = [], None
        for _ in range(3):
            address = page(job) + (f"?before={before}" if before else "")
            timeline = self.client.get(address).context["timeline"]
            seen += [event.message.text for event in timeline.recent if event.message]
            before = timeline.before
        self.assertIsNone(before)
        self.assertEqual(seen, [f"error {number}." for number in range(2 * ATTEMPTS + 1, 0, -1)])

    def test_truncated_text_shows_no_part_of_a_secret(self):
        job = Queue("emails").enqueue({"password": "x" * 100 + "canary"})
        traceback = "." * 39_950 + "x" * 100 + "canary" + "." * 100_000
        Attempt.objects.create(job=job, fence=1, number=1, traceback=traceback)
        self.assertNotIn("xxxx", self.read(job))

    def test_missing_job_or_text_is_not_found(self):
        job = Queue("emails").enqueue({})
        gone = reverse("admin:nobroker_job_change", args=[job.pk + 1])
        self.assertRedirects(self.client.get(gone), reverse("admin:index"))
        for number in ("x", "9" * 30, "9" * 5000, "-1"):
            address = reverse("admin:nobroker_job_change", args=[number])
            self.assertEqual(self.client.get(address).status_code, 302)
        for which in (
            "else",
            "traceback-1",
            "traceback-x",
            "payload_text-1",
            f"message-{'9' * 5000}",
        ):
            self.assertEqual(self.client.get(page(job, "text", which)).status_code, 404)

    def test_page_requires_the_view_permission(self):
        job = Queue("emails").enqueue({})
        self.client.force_login(staff("retry_job", "edit_job_payload", name="other"))
        for address in (page(job), page(job, "text", "payload"), page(job, "payload")):
            self.assertEqual(self.client.get(address).status_code, 403)

    def test_page_links_to_the_jobs_history(self):
        job = Queue("emails").enqueue({})
        history = reverse("admin:nobroker_job_history", args=[job.pk])
        self.assertEqual(self.read(job).count(history), 1)
        self.assertEqual(self.client.get(history).status_code, 200)
