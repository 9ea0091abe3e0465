"""Jobs as a file: complete, in order, and without what this user may not see."""

import csv
import io
import json
from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin import DeadLetterAdmin
from django_nobroker.admin.changelist import actions, exporting, scanning
from django_nobroker.reports.jobs import summaries
from tests.support.admin.users import staff
from tests.support.failures import bury, wrapped

from .letters import dead

URL = reverse("admin:nobroker_deadletter_changelist")


class ExportTests(TestCase):
    def export(self, jobs, **more):
        data = {"action": "export", "_selected_action": [job.pk for job in jobs], **more}
        return self.client.post(URL, {**data, "select_across": 0})

    def exported(self, jobs):
        return self.read(self.export(jobs, confirmed=1))

    def exported_list(self, query):
        data = {"action": "export", "_selected_action": 1, "select_across": 1, "confirmed": 1}
        found = self.read(self.client.post(f"{URL}?{query}", data))
        return len(found["jobs"]), found["complete"]

    def read(self, response):
        found = json.loads(response.content)
        name = "jobs.json" if found["complete"] else "jobs-incomplete.json"
        self.assertEqual(response["Content-Disposition"], f'attachment; filename="{name}"')
        return found

    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def test_export_asks_for_confirmation(self):
        question = self.export(dead(2))
        self.assertContains(question, "Export 2 jobs?")
        self.assertContains(question, "named jobs-incomplete.json")

    @tag("exhaustive")
    @mock.patch.object(scanning, "READ_SECONDS", -3600)
    @mock.patch.object(summaries, "CHUNK", 50)
    def test_export_has_no_time_limit(self):
        dead(120)
        [group] = self.client.get(reverse("admin:nobroker_deadletter_groups")).context["groups"]
        for query in ("", "q=no", group.causes[0].query):
            with self.subTest(query):
                self.assertEqual(self.exported_list(query), (120, True))

    @mock.patch.object(scanning, "LOOKED_THROUGH", 2)
    def test_export_is_incomplete_if_its_filter_covered_only_the_newest_jobs(self):
        dead(3)
        self.assertEqual(self.exported_list("task="), (2, False))
        self.assertEqual(self.exported_list("task=&depth=all"), (3, True))

    def test_wrapped_errors_are_exported_and_masked(self):
        jobs = [bury(wrapped, "402 for canary", payload={"password": "canary"})]
        [job] = self.exported(jobs)["jobs"]
        self.assertEqual(job["error_details"], ["OSError: 402 for canary"])
        self.client.force_login(staff("view_job"))
        [job] = self.exported(jobs)["jobs"]
        self.assertRegex(job["error_details"][0], "^OSError: 402 for ●+$")

    def test_export_contains_each_jobs_fields(self):
        jobs = dead(2, payload_text='{"a": [1, "é", null]}', job_id=None, subject="shop.order:7")
        found = self.exported(jobs)
        self.assertIs(found["complete"], True)
        self.assertEqual([job["id"] for job in found["jobs"]], [jobs[1].pk, jobs[0].pk])
        first = found["jobs"][0]
        self.assertEqual(first["payload"], {"a": [1, "é", None]})
        self.assertEqual((first["error"], first["subject"]), ("no", "shop.order:7"))

    def test_export_masks_secrets(self):
        jobs = dead(
            payload_text='{"password": "canary"}',
            last_error="canary",
            result='{"login": "canary", "token": "canary of its own"}',
        )
        self.client.force_login(staff("view_job"))
        self.assertNotIn("canary", json.dumps(self.exported(jobs)))

    def test_invalid_json_is_exported_as_text(self):
        [job] = self.exported(dead(payload_text="{", result="x"))["jobs"]
        self.assertEqual((job["payload"], job["result"]), ("{", "x"))

    def test_export_size_is_limited(self):
        jobs = dead(3)
        with mock.patch.object(exporting, "MOST_JOBS", 2):
            self.assertContains(self.export(jobs), "the first 2 jobs")
            found = self.exported(jobs)
        self.assertEqual((len(found["jobs"]), found["complete"]), (2, False))
        with mock.patch.object(exporting, "MOST_BYTES", 10):
            found = self.exported(jobs)
        self.assertEqual((len(found["jobs"]), found["complete"]), (1, False))


class CsvTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    def download(self, url=URL):
        data = {"action": "export_csv", "_selected_action": 1, "select_across": 1, "confirmed": 1}
        return self.client.post(url, data)

    def rows(self, url=URL):
        return list(csv.DictReader(io.StringIO(self.download(url).content.decode("utf-8-sig"))))

    @override_settings(TIME_ZONE="Europe/Berlin")
    def test_each_job_is_one_row(self):
        expected = {"subject": "shop.order:7", "priority": "-5", "task": "shop.pay"}
        payload = '{"args": [], "kwargs": {"a": 7, "b": "Zoë"}}'
        jobs = dead(
            2,
            payload_text=payload,
            last_error="a,\r\nb",
            created_at="2026-01-31T02:00Z",
            **expected,
        )
        expected |= {"arguments": 'a=7, b="Zoë"', "created_at": "2026-01-31 03:00:00", "result": ""}
        expected["time_zone"] = "Europe/Berlin"
        rows = self.rows()
        self.assertEqual([int(row["id"]) for row in rows], [jobs[1].pk, jobs[0].pk])
        self.assertEqual({name: rows[0][name] for name in expected}, expected)
        self.assertEqual(len(self.download().content.splitlines()), 3)
        self.assertTrue(self.download().content.startswith(b"\xef\xbb\xbfid,"))

    def test_text_with_a_semicolon_is_quoted(self):
        dead(1, last_error="550; user unknown")
        self.assertContains(self.download(), ',"550; user unknown",')

    def test_status_column_has_the_state_that_the_list_shows(self):
        failed = Queue().enqueue(1)
        Queue().nack(Queue().lease_one(), delay=3600)
        for options in ({"after": failed}, {"delay": 3600}, {}):
            Queue().enqueue(1, **options)
        rows = self.rows(reverse("admin:nobroker_job_changelist"))
        self.assertEqual({row["state"] for row in rows}, {"ready"})
        self.assertEqual(
            [row["status"] for row in rows],
            ["ready", "scheduled", "blocked", "retrying"],
        )

    def test_admin_without_the_json_export_refuses_csv_too(self):
        dead(1)
        with mock.patch.object(DeadLetterAdmin, "actions", [actions.export_csv]):
            self.assertEqual(self.download().status_code, 403)

    @tag("lengthy")
    def test_no_cell_is_a_formula_whichever_separator_is_assumed(self):
        for start in ("=", "+", "-", "@", " =", "\t=", "\r=", "a\n=", "a;=", 'a;"=', "a\t=", "a,="):
            text = f"{start}SUM(1)"
            names = ("payload_text", "last_error", "subject", "job_id", "task", "error_class")
            dead(result=json.dumps(text), **dict.fromkeys(names, text))
        self.assertEqual(self.rows()[-1]["error"], "'=SUM(1)")
        for separator in ",;\t":
            rows = csv.reader(io.StringIO(self.download().content.decode()), delimiter=separator)
            starts = {cell.lstrip()[:1] for row in rows for cell in row}
            self.assertEqual(starts & set("=+-@"), set())

    def test_secrets_need_their_permission(self):
        secret = "canary-canary"
        held = json.dumps({"password": secret})
        dead(payload_text=held, metadata_text=held, result=held, last_error=secret, subject=secret)
        self.assertNotContains(self.download(), "canary")
        self.client.force_login(User.objects.create_superuser("root"))
        self.assertContains(self.download(), secret, count=5)

    @tag("lengthy")
    def test_file_and_cells_are_limited(self):
        dead(3, last_error="x " * 20_000)
        self.assertIn('"jobs.csv"', self.download()["Content-Disposition"])
        with mock.patch.object(exporting, "MOST_JOBS", 2):
            self.assertIn('"jobs-incomplete.csv"', self.download()["Content-Disposition"])
            self.assertEqual([row["error"][16_000:] for row in self.rows()], ["…", "…"])
