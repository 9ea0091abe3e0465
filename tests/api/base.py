"""The clients of these tests, and shortcuts for their requests."""

import json
import logging

from django.test import override_settings

from django_nobroker import Job, Queue

RIGHTS = ["enqueue", "work", "manage"]
# The token of each client is its name.
CLIENTS = {
    "all": {"TOKEN": "all", "QUEUES": ["images", "videos"], "ALLOW": RIGHTS},
    "foreign": {"TOKEN": "foreign", "QUEUES": ["other"], "ALLOW": RIGHTS},
    **{right: {"TOKEN": right, "QUEUES": ["images"], "ALLOW": [right]} for right in RIGHTS},
}


def all_rows():
    return list(Job.objects.order_by("pk").values())


class APIMixin:
    def setUp(self):
        self.configure()
        self.queue = Queue("images")
        # Django logs each 4xx response, and the queue each failed attempt.
        for name in ("django.request", "django_nobroker"):
            logger, handler = logging.getLogger(name), logging.NullHandler()
            logger.addHandler(handler)
            self.addCleanup(logger.removeHandler, handler)

    def configure(self, **options):
        nobroker = {"API_CLIENTS": CLIENTS, **options}
        self.enterContext(override_settings(ROOT_URLCONF="tests.api.urls", NOBROKER=nobroker))

    def request(self, method, path, body="", *, client="all", status=200, **extra):
        """Send a request, assert its status, and return its JSON."""
        response = self.client.generic(
            method,
            f"/jobs/v1/{path}",
            json.dumps(body) if isinstance(body, dict) else body,
            # What curl sends by default.
            "application/x-www-form-urlencoded",
            headers={"Authorization": f"Bearer {client}"} if client else {},
            **extra,
        )
        self.assertEqual(response.status_code, status, response.content)
        if status >= 400:
            self.assertEqual(list(response.json()), ["error"])
        return response.json() if response.content else None

    def get(self, path, **options):
        return self.request("GET", path, **options)

    def post(self, path, body="", **options):
        return self.request("POST", path, body, **options)

    def enqueue(self, status=201, **fields):
        return self.post("jobs", {"queue": "images", **fields}, status=status).get("id")

    def claim(self, status=200, client="all", **fields):
        return self.post("claim", {"queue": "images", **fields}, status=status, client=client)

    def settle(self, action, job, status=200, client="all", **fields):
        body = {"token": job["token"], **fields}
        return self.post(f"jobs/{job['id']}/{action}", body, status=status, client=client)

    def dead_letter(self, queue="images"):
        self.enqueue(queue=queue)
        job = self.claim(queue=queue)
        self.settle("fail", job, dead=True, error="broken")
        return job["id"]
