"""Gates for clients of the HTTP API, without any Django worker."""

from django.test import TestCase

from django_nobroker import Limit
from tests.api.base import APIMixin


class HTTPTests(APIMixin, TestCase):
    def test_queue_limit_applies_to_http_claims(self):
        self.configure(QUEUES={"images": {"GATES": {"limit": Limit(1, key="{shop}")}}})
        self.enqueue(payload={}, status=400)
        for pk in [self.enqueue(payload={"shop": 1}) for _ in range(2)]:
            claim = self.post("claim", {"queue": "images"})
            self.post("claim", {"queue": "images"}, status=204)
            self.post(f"jobs/{pk}/ack", {"token": claim["token"]})
