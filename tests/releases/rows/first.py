"""Writes a job in each state, with the API of the release that defined format 1."""

import django

from django_nobroker import Queue, Reject, transitions
from django_nobroker.models import Job
from django_nobroker.testing import run_due

PAYLOAD = {"text": "Grüße, 世界 🎉 \0", "big": 2**70, "exact": 0.1, "nested": [None, {"a": True}]}
# That release doesn't support the backport.
HAS_TASKS = django.VERSION >= (6, 0)

if HAS_TASKS:
    from django.tasks import task

    @task
    def multiply(number, *, by):
        return number * by


def reject(job):
    raise Reject("no such order")


def write():
    Queue("done").enqueue("done", job_id="once")
    run_due("done", lambda job: None)
    Queue("dead").enqueue("dead")
    run_due("dead", reject)
    retrying = Queue("retrying")
    retrying.enqueue("retrying")
    retrying.nack(retrying.lease_one(), error=ValueError("timed out"), delay=3600)
    Queue("cancelled").enqueue("cancelled")
    transitions.cancel(Job.objects.filter(queue="cancelled"))
    Queue("leased").enqueue("leased")
    Queue("leased").lease_one(visibility_timeout=3600)
    Queue("ready").enqueue("second")
    Queue("ready").enqueue(PAYLOAD, priority=5, max_attempts=7, subject="order:7")
    Queue("scheduled").enqueue("scheduled", delay=3600)
    Queue("paused").enqueue("paused")
    transitions.pause("default", "paused", by="an operator")
    if HAS_TASKS:
        multiply.enqueue(2, by=3)
        multiply.enqueue(None, by=3)
        run_due("default")
        multiply.enqueue(4, by=5)
