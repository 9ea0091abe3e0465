"""Jobs as a file: complete, in order, and without what this user may not see."""

import json
from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from django_nobroker.admin.changelist import exporting, scanning
from django_nobroker.reports import summaries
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
        self.assertEqual(self.exported_list("queue=emails"), (2, False))
        self.assertEqual(self.exported_list("queue=emails&depth=all"), (3, True))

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
