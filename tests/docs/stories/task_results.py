"""The view that a page polls, and the cancellation of its job."""

import json

from django.http import Http404
from django.test import RequestFactory
from task_results.imports import import_rows
from task_results.views import import_progress

from django_nobroker import Job, Unique
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story

from .elsewhere import cancel


class Polling(Story):
    def setUp(self):
        super().setUp()
        self.request = RequestFactory().get("/")
        self.request.user = self.user("ann")
        self.task = import_rows.using(subject=self.request.user, unique=Unique())
        self.result = self.task.enqueue(["a", "b"])
        self.job = Job.objects.filter(pk=self.result.id)

    def state(self, result):
        return json.loads(import_progress(self.request, result.id).content)["state"]

    def test_replica_lags(self):
        with self.lagging_replica():
            self.assertEqual(self.state(self.result), "ready")

    def test_job_is_deleted_between_two_polls(self):
        self.settle()
        self.assertEqual(self.state(self.result), "done")
        self.job.delete()
        self.assertRaises(Http404, self.state, self.result)

    def test_polling_of_a_duplicate_ends_if_its_survivor_is_deleted(self):
        duplicate = self.task.enqueue(["a", "b"])
        self.settle()
        self.assertEqual(self.state(duplicate), "done")
        self.job.delete()
        self.assertEqual(self.state(duplicate), "cancelled")

    def test_job_is_cancelled_during_its_first_row(self):
        service.meanwhile(lambda: cancel(self.job))
        self.settle()
        self.assertEqual((service.ledger, self.state(self.result)), ([("a",)], "cancelled"))
