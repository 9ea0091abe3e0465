"""HTTP clients cannot reach the Celery messages in their queues."""

from django.test import TestCase, override_settings

from django_nobroker import Job
from tests.api.base import CLIENTS, all_rows

from .base import SETTINGS, BridgeMixin


@override_settings(ROOT_URLCONF="tests.api.urls")
class AccessTests(BridgeMixin, TestCase):
    def test_messages_are_hidden(self):
        self.task("echo").apply_async([1], queue="images")
        before = all_rows()
        client = self.client_class(headers={"Authorization": "Bearer all"})
        with self.settings(NOBROKER=SETTINGS | {"API_CLIENTS": CLIENTS}):
            claim = client.post("/jobs/v1/claim", {"queue": "images"}, "application/json")
            self.assertEqual(claim.status_code, 204)
            self.assertEqual(client.get("/jobs/v1/jobs").json(), {"jobs": []})
            with self.assertLogs("django.request"):
                delete = client.delete(f"/jobs/v1/jobs/{Job.objects.get().pk}")
            self.assertEqual(delete.status_code, 404)
        self.assertEqual(all_rows(), before)
