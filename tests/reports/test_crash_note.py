"""An error that follows a lost lease is shown with a note about the crash."""

from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.db.clock import Now
from django_nobroker.models import Job
from tests.support.admin.users import staff
from tests.support.commands import nobroker
from tests.support.rows import expire
from tests.support.work import Quiet, work

NOTE = "lost its lease|after a lost lease"


def refuse(job):
    raise RuntimeError("the previous sync is still running")


class CrashNoteTests(Quiet, TestCase):
    def crash(self):
        expire(Queue().lease_one())
        nobroker("recover")
        Job.objects.update(available_at=Now())

    def outputs(self):
        pk = Job.objects.get(state="dead").pk
        self.client.force_login(staff("view_job"))
        pages = [
            reverse("admin:nobroker_job_change", args=[pk]),
            reverse("admin:nobroker_deadletter_changelist"),
        ]
        verbs = [["show", str(pk)], ["dlq"], ["dlq", "--by-error"], ["list", "--json"]]
        return [*(self.client.get(url).text for url in pages), *(nobroker(*verb) for verb in verbs)]

    @tag("exhaustive")
    def test_error_after_a_lost_lease_has_the_note_in_every_output(self):
        Queue().enqueue(1, max_attempts=2)
        self.crash()
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            work(refuse)
        for text in [*logs.output, *self.outputs()]:
            self.assertIn("previous sync", text)
            self.assertRegex(text, NOTE)

    @tag("exhaustive")
    def test_error_without_a_lost_lease_has_no_note(self):
        Queue().enqueue(1, max_attempts=1)
        work(refuse)
        self.assertNotRegex("".join(self.outputs()), NOTE)

    def test_lost_lease_as_the_last_error_has_no_note(self):
        Queue().enqueue(1, max_attempts=1)
        self.crash()
        self.assertNotRegex("".join(self.outputs()), NOTE)
