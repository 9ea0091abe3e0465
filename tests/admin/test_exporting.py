"""Jobs as a file: complete, in order, and without what this user may not see."""

import json
from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from django_nobroker.admin.changelist import exporting
from tests.support.admin.users import staff

from .letters import dead

URL = reverse("admin:nobroker_deadletter_changelist")


class ExportTests(TestCase):
    def export(self, jobs, **more):
        data = {"action": "export", "_selected_action": [job.pk for job in jobs], **more}
        return self.client.post(URL, {**data, "select_across": 0})

    def exported(self, jobs):
        response = self.export(jobs, confirmed=1)
        self.assertIn("attachment", response["Content-Disposition"])
        return json.loads(response.content)

    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def test_export_asks_for_confirmation(self):
        self.assertContains(self.export(dead(2)), "Export 2 jobs?")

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
