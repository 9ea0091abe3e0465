"""A form refuses what can't run."""

import json

from django.contrib.admin.models import LogEntry
from django.test import tag

from django_nobroker import Job, Queue, schedule
from django_nobroker.masking.credentials import MASK
from django_nobroker.models import Schedule
from tests.support.admin_pages import JOBS, PageTestCase
from tests.task_samples import add

SCHEDULES = "/admin/nobroker/schedule/"


class PayloadTests(PageTestCase):
    def save(self, pk, payload):
        url = f"{JOBS}{pk}/payload/"
        seen = self.client.get(url).context["edit"].seen
        return self.client.post(url, {"payload": json.dumps(payload), "seen": seen, "save": ""})

    def test_call_that_the_task_cannot_take_is_refused(self):
        pk = add.enqueue(1).id
        self.assertContains(self.save(pk, [1]), "is not a valid task call")
        self.assertContains(self.save(pk, {"args": [1, 2, 3]}), "too many positional arguments")
        self.assertEqual(Job.objects.get().payload["args"], [1])

    @tag("lengthy")
    def test_mask_without_its_number_is_refused(self):
        payload = {"password": "hunter2-secret", "url": "postgres://ann:s3cret-word@db/shop"}
        job = Queue().enqueue(payload)
        self.log_in_with("view_job", "edit_job_payload")
        for edited in ({"password": MASK}, {"url": f"postgres://ann:{MASK}@db/shop"}):
            self.assertContains(self.save(job.pk, edited), "A mask has lost its number")
        self.assertEqual(Job.objects.get().payload, payload)


class ScheduleTests(PageTestCase):
    PAGE = f"{SCHEDULES}report/change/"

    def setUp(self):
        super().setUp()
        schedule("report", add, args=[1], cron="0 7 * * *", timezone="Asia/Tokyo", overlap=True)

    def test_schedule_without_a_task_or_a_handler_is_refused(self):
        fields = {"name": "idle", "payload_text": "{}", "every": 60, "timezone": "UTC"}
        self.assertContains(self.client.post(f"{SCHEDULES}add/", fields), "has no HANDLER setting")
        self.assertFalse(Schedule.objects.filter(name="idle").exists())
        with self.settings(NOBROKER={"QUEUES": {"default": {}}}):
            self.client.post(f"{SCHEDULES}add/", fields)
        self.assertTrue(Schedule.objects.filter(name="idle").exists())

    @tag("lengthy")
    def test_untouched_form_logs_no_change(self):
        form = self.client.get(self.PAGE).context["adminform"].form
        fields = {field.name: field.value() for field in form if field.value() is not None}
        fields["payload_text"] = fields["payload_text"].replace("\n", "\r\n")
        self.assertRedirects(self.client.post(self.PAGE, fields), SCHEDULES)
        self.assertFalse(LogEntry.objects.exists())

    @tag("lengthy")
    def test_page_runs_it_once_for_two_clicks_and_pauses_it(self):
        page = self.client.get(self.PAGE)
        self.assertContains(page, "07:00 JST")
        self.assertContains(self.press(page, "Run now"), "Enqueued: report.")
        self.assertContains(self.press(page, "Run now"), "changed in the meantime")
        self.assertEqual(Job.objects.count(), 1)
        self.press(page, 'value="pause"')
        self.assertContains(self.client.get(self.PAGE), 'value="resume"')
