"""A handler and receivers of the worker signals, which record their order in each process."""

import os
import signal
import time
from contextlib import suppress

from django.dispatch import receiver

from django_nobroker import Job
from django_nobroker.signals import worker_started, worker_stopped

from . import scene


def record(event):
    scene.mark("events", f"{os.getpid()} {event}")


def receive(event, worker):
    has_leases = Job.objects.filter(state="leased", leased_by=worker.identity).exists()
    record(f"{event}-with-leases" if has_leases else event)
    if scene.path(f"hold-{event}").exists():
        scene.mark("held")
        scene.wait("go")
        record("returned")


@receiver(worker_started)
def on_start(worker, **kwargs):
    receive("started", worker)
    # As some libraries do when they are loaded.
    signal.signal(signal.SIGINT, signal.SIG_IGN)


@receiver(worker_stopped)
def on_stop(worker, **kwargs):
    receive("stopped", worker)


def handle(job):
    record("job")
    while job.payload == "stuck":
        with suppress(BaseException):
            time.sleep(1)
    if job.payload == "slow":
        scene.wait("never")
