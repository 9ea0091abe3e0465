"""Runs the admin's actions as a browser would."""

from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from django_nobroker.models import Job

LETTERS = reverse("admin:nobroker_deadletter_changelist")
JOBS = reverse("admin:nobroker_job_changelist")


class AskingMixin:
    """Goes through the pages as a browser does: what a form has in it is what is sent."""

    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def ask(self, action, jobs, url=LETTERS, across=False):
        data = {"action": action, "index": 0, "select_across": int(across)}
        return self.client.post(url, {**data, "_selected_action": [job.pk for job in jobs]})

    def answer(self, question, **more):
        data = {}
        for name, value in question.context["fields"]:
            data.setdefault(name, []).append(value)
        return self.client.post(question.context["back"], {**data, "delay": 0, **more})

    def told(self, response):
        return [str(message) for message in self.client.get(response.url).context["messages"]]

    def states(self):
        return sorted(Job.objects.values_list("state", flat=True))


class Asking(AskingMixin, TestCase):
    pass


URL = reverse("admin:nobroker_deadletter_groups")
