"""Jobs that go through an incident, and record each of their attempts themselves."""

import json
import time
from contextlib import contextmanager

from django_nobroker import Snooze, task

from . import scene


@contextmanager
def recorded(name, job):
    began, outcome = time.time(), "neither"
    try:
        yield
        outcome = "done"
    except ConnectionError:
        outcome = "dead" if job.attempts == job.max_attempts else "retried"
        raise
    finally:
        attempt = [f"{__name__}.{name}", job.queue, job.id, outcome, began, time.time()]
        scene.mark("attempts", json.dumps(attempt))


@task(takes_context=True, max_attempts=2, backoff={"base": 3600, "max_delay": 3600})
def invoice(context):
    with recorded("invoice", context.job):
        if scene.path("outage").exists():
            raise ConnectionError("503 Service Unavailable")


@task(takes_context=True)
async def poll(context):
    with recorded("poll", context.job):
        if not scene.path("deployed").exists():
            raise Snooze(3600)


@task(takes_context=True)
def export(context):
    with recorded("export", context.job):
        scene.mark("exporting")
        scene.wait("deployed")


def resize(job):
    with recorded("resize", job):
        time.sleep(job.payload)
