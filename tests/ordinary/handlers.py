"""The handlers of all ordinary jobs: they call one, save its answer, and clean up.

Time limits are an hour long, and expire when the test says so. However slow the machine is, a job
is therefore stopped at the place under test.
"""

import os
import threading
import time
from contextlib import contextmanager

from django.contrib.auth.models import Group
from django.utils.module_loading import import_string

from .matrix import JOBS, TIME_LIMIT
from .run import POLL, Run

FUNCTIONS = {job.name: f"tests.ordinary.jobs.{job.path}" for job in JOBS}


def sync_handler(job):
    function, run = import_string(FUNCTIONS[job.payload["name"]]), Run.of(job.payload["key"])
    with observed(job, run):
        busy = Group.objects.create(name=f"{run.key}: in progress")
        try:
            Group.objects.create(name=f"{run.key}: {function(run)}")
        finally:
            busy.delete()


async def async_handler(job):
    function, run = import_string(FUNCTIONS[job.payload["name"]]), Run.of(job.payload["key"])
    with observed(job, run):
        busy = await Group.objects.acreate(name=f"{run.key}: in progress")
        try:
            await Group.objects.acreate(name=f"{run.key}: {await function(run)}")
        finally:
            await busy.adelete()


@contextmanager
def observed(job, run):
    """Let the test expire the job's time limit, and see when the worker has told it to stop."""
    claimed, has_ended = job.checkpoints._claimed, threading.Event()

    def observe():
        while claimed.aborted_by is None and not has_ended.wait(POLL):
            if run.has("overdue"):
                claimed.since = time.monotonic() - TIME_LIMIT
        # Released when the interruption has been set up.
        with claimed._lock:
            if claimed.aborted_by is not None:
                run.mark("told to stop")

    run.mark("worker", job.leased_by)
    observer = threading.Thread(target=observe, daemon=True)
    observer.start()
    try:
        with run.part():
            yield
    finally:
        has_ended.set()
        observer.join()


# A worker imports a job when it first runs it, unless it is started with --preload.
for name in os.environ.get("ORDINARY_PRELOAD", "").split():
    import_string(FUNCTIONS[name])
