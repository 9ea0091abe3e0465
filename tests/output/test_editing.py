"""Editing a job or a schedule reveals no secret, and loses none."""

import json
from datetime import UTC, datetime
from unittest import skipUnless
from uuid import uuid4

from django.test import (
    TestCase,
    tag,
)
from django.urls import reverse

from django_nobroker.db.clock import Now
from django_nobroker.masking.masks import MASK
from django_nobroker.models import Job, Schedule
from django_nobroker.tasks import SUPPORTED
from tests.admin.letters import dead
from tests.support.admin.users import staff

# Generated, so that it cannot appear in the source lines of a traceback.
CANARY = uuid4().hex[:12]
CHARGE = "tests.secret_samples.charge"
FAR = datetime(2100, 1, 1, tzinfo=UTC)


@skipUnless(SUPPORTED, "Requires tasks.")
class EditingTests(TestCase):
    payload = json.dumps({"args": ["ann", CANARY], "kwargs": {}})

    def setUp(self):
        self.client.force_login(staff("view_job", "edit_job_payload", "change_schedule"))

    def edit(self, *args):
        [job] = dead(task=CHARGE, payload_text=self.payload, last_error=CANARY)
        url = reverse("admin:nobroker_job_payload", args=[job.pk])
        seen = self.client.get(url).context["edit"].seen
        data = {"payload": json.dumps({"args": args}), "seen": seen, "save": "yes"}
        self.assertNotContains(self.client.post(url, data, follow=True), CANARY)
        return Job.objects.get(pk=job.pk).payload["args"]

    @tag("lengthy")
    def test_positional_secret_can_be_kept_or_replaced_but_not_moved(self):
        self.assertEqual(self.edit("bea", f"{MASK} 1"), ["bea", CANARY])
        self.assertEqual(self.edit("bea", "new"), ["bea", "new"])
        self.assertEqual(self.edit(f"{MASK} 1", "new"), ["ann", CANARY])

    @tag("lengthy")
    def test_changing_the_task_of_a_schedule_does_not_reveal_it(self):
        Schedule.objects.create(
            name="s", task=CHARGE, payload_text=self.payload, every=60, next_at=Now()
        )
        url = reverse("admin:nobroker_schedule_change", args=["s"])
        text = self.client.get(url).context["adminform"].form.initial["payload_text"]
        data = {"payload_text": text, "every": 60, "timezone": "UTC"}
        self.assertEqual(self.client.post(url, {**data, "task": CHARGE}).status_code, 302)
        self.client.post(url, {**data, "task": "tests.secret_samples.echo"})
        self.assertNotContains(self.client.get(url), CANARY)
        self.assertIn(CANARY, Schedule.objects.get().payload_text)

    @tag("lengthy")
    def test_job_that_repeats_a_secret_is_edited_only_with_the_unmask_permission(self):
        alone = json.dumps({"token": CANARY})
        root = staff("view_job", "edit_job_payload", "unmask_job", name="root")
        for columns in (
            {"payload_text": json.dumps({"token": CANARY, "link": f"/invite/{CANARY}/"})},
            # Deleting the token from the payload would reveal these.
            {"payload_text": alone, "job_id": f"invite/{CANARY}"},
            {"payload_text": alone, "subject": f"invite/{CANARY}"},
            {"payload_text": alone, "metadata_text": json.dumps({"path": f"/{CANARY}"})},
        ):
            with self.subTest(columns):
                [job] = dead(**{"task": "", **columns})
                url = reverse("admin:nobroker_job_payload", args=[job.pk])
                client = self.client_class()
                client.force_login(root)
                data = {"payload": "{}", "seen": client.get(url).context["edit"].seen}
                for answer in (
                    self.client.get(url, follow=True),
                    self.client.post(url, data, follow=True),
                    self.client.post(url, {**data, "save": "yes"}, follow=True),
                ):
                    self.assertContains(answer, "requires the permission")
                    self.assertNotContains(answer, CANARY)
                self.assertIn(CANARY, Job.objects.get(pk=job.pk).payload_text)
                client.post(url, {**data, "save": "yes"})
                # Only a repetition in the payload disappears with the secret.
                kept = job.payload if len(columns) > 1 else {}
                self.assertEqual(Job.objects.get(pk=job.pk).payload, kept)

    def test_schedule_that_repeats_a_secret_is_edited_only_with_the_unmask_permission(self):
        payload = json.dumps({"args": [f"/{CANARY}", CANARY]})
        Schedule.objects.create(name="s", task=CHARGE, payload_text=payload, every=60, next_at=FAR)
        url = reverse("admin:nobroker_schedule_change", args=["s"])
        data = {"task": CHARGE, "payload_text": payload, "every": 5, "timezone": "UTC"}
        page = self.client.get(url)
        self.assertContains(page, "requires the permission")
        self.assertNotContains(page, CANARY)
        self.assertEqual(self.client.post(url, data).status_code, 403)
        self.client.force_login(staff("view_job", "change_schedule", "unmask_job", name="root"))
        self.client.post(url, data)
        self.assertEqual(Schedule.objects.get().every, 5)

    def test_invalid_schedule_form_with_a_guess_shows_no_secret(self):
        payload = json.dumps({"args": ["ann", CANARY], "kwargs": {}})
        Schedule.objects.create(name="s", task=CHARGE, payload_text=payload, every=60, next_at=FAR)
        call = {"args": ["a-repeated-key", f"{MASK} 1"], "kwargs": {"api_key": "a-repeated-key"}}
        data = {"task": CHARGE, "payload_text": json.dumps(call), "timezone": "UTC"}
        answer = self.client.post(reverse("admin:nobroker_schedule_change", args=["s"]), data)
        self.assertContains(answer, "Enter either an interval")
        self.assertNotContains(answer, CANARY)
