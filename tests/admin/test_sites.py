"""The pages on an AdminSite of the project: no link leads from there to Django's own site."""

import re

from django.contrib import admin
from django.contrib.auth.models import User
from django.test import TestCase, override_settings, tag
from django.urls import path, reverse

from django_nobroker import Queue
from django_nobroker.admin import (
    DeadLetterAdmin,
    JobAdmin,
    KeyAdmin,
    QueueControlAdmin,
    ScheduleAdmin,
    WorkerAdmin,
)
from django_nobroker.models import (
    DeadLetter,
    Job,
    KeyControl,
    QueueControl,
    Schedule,
    WorkerProcess,
)

from .letters import dead

site = admin.AdminSite(name="operations")
site.register(DeadLetter, DeadLetterAdmin)
site.register(Job, JobAdmin)
site.register(KeyControl, KeyAdmin)
site.register(QueueControl, QueueControlAdmin)
site.register(Schedule, ScheduleAdmin)
site.register(WorkerProcess, WorkerAdmin)
urlpatterns = [path("admin/", admin.site.urls), path("operations/", site.urls)]


@override_settings(ROOT_URLCONF=__name__)
class SiteTests(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))
        [self.letter] = dead()
        Queue("emails").enqueue({})

    def address(self, name, *args):
        return reverse(f"admin:nobroker_{name}", args=args, current_app=site.name)

    @tag("exhaustive")
    def test_links_stay_on_a_custom_admin_site(self):
        pk = self.letter.pk
        for name, *args in (
            ("deadletter_changelist",),
            ("deadletter_groups",),
            ("job_changelist",),
            ("job_change", pk),
            ("job_payload", pk),
            ("job_history", pk),
            ("queuecontrol_changelist",),
            ("queuecontrol_change", "emails"),
            ("job_failing",),
            ("job_log",),
            ("job_overview",),
            ("keycontrol_changelist",),
            ("schedule_changelist",),
            ("schedule_add",),
            ("workerprocess_changelist",),
        ):
            with self.subTest(page=name):
                text = self.client.get(self.address(name, *args)).content.decode()
                self.assertIn('="/operations/nobroker/', text)
                self.assertEqual(re.findall(r'="/admin/[^"]*', text), [])

    def test_redirects_stay_on_a_custom_admin_site(self):
        pk = self.letter.pk
        for target, sent, data in (
            (("job_change", pk), ("job_act", pk, "retry"), {}),
            (("queuecontrol_change", "emails"), ("queuecontrol_pause", "emails"), {}),
            (("queuecontrol_changelist",), ("queuecontrol_resume", "emails"), {"from_list": 1}),
        ):
            response = self.client.post(self.address(*sent), data)
            self.assertRedirects(response, self.address(*target))
        response = self.client.get(self.address("deadletter_change", pk))
        self.assertRedirects(response, self.address("job_change", pk))
