"""The README's promises that its snippets do not show by themselves."""

import json
import sys

from django.contrib.auth.models import User
from django.core import mail
from django.test import RequestFactory, TestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.testing import run_due

from .pages import page
from .play import Play


@tag("any-database")
class QuickstartTests(TestCase):
    def setUp(self):
        User.objects.create_user("ann", "ann@example.org")
        self.play = self.enterContext(Play(page("README.md"), self))
        self.play.run()

    def test_the_view_writes_the_user_and_the_job(self):
        request = RequestFactory().post("/", {"name": "bob", "email": "bob@example.org"})
        sys.modules["mysite.views"].sign_up(request)
        bob = User.objects.get(username="bob")
        [job] = Queue("emails").list_jobs("ready")
        self.assertEqual(json.loads(job.payload_text), {"args": [bob.pk], "kwargs": {}})
        self.assertEqual(job.subject, f"auth.user:{bob.pk}")
        run_due()
        self.assertEqual([message.to for message in mail.outbox], [["bob@example.org"]])

    def test_failed_request_leaves_no_user_or_job(self):
        before = User.objects.count(), Job.objects.count()
        request = RequestFactory().post("/", {"name": "bob", "email": "bob@example.org"})
        views = sys.modules["mysite.views"]
        views.HttpResponse = None  # so that the view fails after it has enqueued
        with self.assertRaises(TypeError):
            views.sign_up(request)
        self.assertEqual((User.objects.count(), Job.objects.count()), before)
