"""The handlers and programs of the tests of gates.

python -m tests.concurrency.programs.gated sql         a worker that uses only the documented SQL
python -m tests.concurrency.programs.gated save COUNT  saves one object and enqueues its unique job
"""

import json
import os
import random
import sys
import time
from contextlib import suppress

import django
from django.contrib.auth import get_user_model
from django.db import OperationalError, connection, transaction

import django_nobroker

from . import scene


def attempt(pk, leased_at, by, seconds=0.0):
    """Record a run; return whether it succeeds."""
    run = {"job": pk, "by": by, "leased": leased_at, "start": time.time()}
    run["package"] = django_nobroker.__file__
    scene.mark("runs", json.dumps(run | {"end": run["start"], "ok": False}))
    time.sleep(seconds + random.uniform(0, 0.04))
    ok = random.random() > 0.1
    scene.mark("runs", json.dumps(run | {"end": time.time(), "ok": ok}))
    return ok


def handle(job):
    by = "current" if hasattr(django_nobroker, "send") else "previous"
    if job.payload.get("cancels"):
        django_nobroker.Queue(job.queue).cancel(id=job.id)
    if not attempt(job.id, job.leased_at.timestamp(), by, job.payload.get("seconds", 0.0)):
        # A dead job gives up its unique key.
        errors = [ValueError, ValueError, *[django_nobroker.Reject] * ("sleeps" not in job.payload)]
        raise random.choice(errors)("bad luck")
    if job.payload.get("sleeps"):
        job.sleep("nap", 0.7)
    if job.payload.get("grows") and by == "current":
        django_nobroker.Queue(job.queue).enqueue({"member": job.payload["member"]}, batch=job.batch)


def work_with_sql():
    from tests.support.manual import blocks, run

    steps = blocks(connection.vendor)
    given = {"queue": "work", "priority": 0, "lease_losses": 0, "id": None, "seconds": 5.0}
    given |= dict.fromkeys(["worker", "error_class", "message", "traceback"], "sql")
    while True:
        try:
            job, _ = run(steps["claim"], given)
            if job["id"] is None:
                time.sleep(0.02)
                continue
            leased_at = django_nobroker.Job.objects.get(pk=job["id"]).leased_at
            step = "finish" if attempt(job["id"], leased_at.timestamp(), "sql") else "retry"
            run(steps[step], job | {"delay": random.choice([0.0, 1.0])})
        except OperationalError:
            connection.close()


def read_name(job):
    scene.mark("seen", get_user_model().objects.get().last_name)


def save(count):
    for number in range(count):
        with suppress(KeyError), transaction.atomic():
            # Before the row is locked, so that enqueues overlap and commit out of order.
            django_nobroker.Queue("work").enqueue("user", unique=django_nobroker.Unique())
            get_user_model().objects.update(last_name=f"{os.getpid()}-{number}")
            if number % 3 == 1:
                raise KeyError


if __name__ == "__main__":
    django.setup()
    if sys.argv[1] == "sql":
        work_with_sql()
    else:
        save(int(sys.argv[2]))
