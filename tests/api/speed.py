"""Prints the rates of claim and ack as a share of that of a view that runs one UPDATE.

    python3 runtests.py --database postgresql tests.api.speed

It calls the WSGI application directly, on an open database connection. A web server adds the same
time to all three, and so raises the shares.
"""

import json
import time
from collections import Counter
from unittest import mock

from django.core.handlers.wsgi import WSGIHandler
from django.db import connection
from django.db.models import F
from django.http import JsonResponse
from django.test import RequestFactory, TransactionTestCase, override_settings
from django.urls import include, path
from django.views.decorators.csrf import csrf_exempt

from django_nobroker import Job, Queue

from .base import CLIENTS

JOBS = 2000


@csrf_exempt
def update(request, pk):
    return JsonResponse({"ok": Job.objects.filter(pk=pk).update(snoozes=F("snoozes") + 1)})


urlpatterns = [path("update/<int:pk>", update), path("", include("django_nobroker.api.urls"))]


@override_settings(ROOT_URLCONF=__name__, NOBROKER={"API_CLIENTS": CLIENTS})
class Speed(TransactionTestCase):
    def test(self):
        application, seconds = WSGIHandler(), Counter()
        factory = RequestFactory(headers={"Authorization": "Bearer all"})

        def post(name, url, **body):
            environ = factory.post(url, body, "application/json").environ
            start = time.perf_counter()
            response = application(environ, lambda status, headers: None)
            response.close()
            seconds[name] += time.perf_counter() - start
            self.assertEqual(response.status_code, 200)
            return json.loads(response.content)

        self.enterContext(mock.patch.dict(connection.settings_dict, CONN_MAX_AGE=None))
        for _ in Queue("images").enqueue_many(range(JOBS)):
            job = post("claim", "/v1/claim", queue="images")
            post("update", f"/update/{job['id']}")
            post("ack", f"/v1/jobs/{job['id']}/ack", token=job["token"])
        for name, total in seconds.items():
            print(f"{name}: {JOBS / total:,.0f}/s, {seconds['update'] / total:.2f}")  # noqa: T201
