"""Actions leave a job alone that has changed since the user saw it."""

from unittest import mock

from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin.operations import Operation
from django_nobroker.db.clock import Now
from tests.support.admin.actions import AskingMixin
from tests.support.rows import alter

from .letters import dead


class ChangedJobTests(AskingMixin, TestCase):
    def test_cancel_spares_a_job_that_starts_during_the_request(self):
        job, do = Queue().enqueue(1), Operation.do

        def start_first(*args, **kwargs):
            Queue().lease_one()
            return do(*args, **kwargs)

        url = reverse("admin:nobroker_job_act", args=[job.pk, "cancel"])
        with mock.patch.object(Operation, "do", start_first):
            self.client.post(url, {"state": "ready", "confirmed": "yes"})
        self.assertEqual(self.states(), ["leased"])

    def test_retry_spares_a_job_that_dies_again_during_the_request(self):
        [job], do = dead(), Operation.do

        def die_first(*args, **kwargs):
            alter(job, fence=2)
            return do(*args, **kwargs)

        with mock.patch.object(Operation, "do", die_first):
            self.client.post(reverse("admin:nobroker_job_act", args=[job.pk, "retry"]))
        self.assertEqual(self.states(), ["dead"])

    @tag("lengthy")
    def test_discard_spares_a_job_that_has_died_again_since_the_confirmation(self):
        jobs = dead(3)
        question = self.ask("discard", jobs)
        alter(jobs[1], finished_at=Now())
        self.answer(question)
        self.assertEqual([*Queue("emails").jobs], [jobs[1]])
