"""Records signals and calls of a failure hook."""

from contextlib import contextmanager

from django_nobroker import Job, policy, signals
from django_nobroker.tasks.framework import task

NAMES = ("job_enqueued", "job_done", "job_failed", "job_dead", "lease_lost")


@contextmanager
def heard(*names):
    """Collect what is sent by these signals, or by all: name, payload and error."""
    found, receivers = [], []
    for name in names or NAMES:

        def receive(sender, job, error=None, name=name, **kwargs):
            assert sender is Job
            found.append((name, job.payload, error))

        receivers.append((getattr(signals, name), receive))
    for signal, receive in receivers:
        signal.connect(receive)
    try:
        yield found
    finally:
        for signal, receive in receivers:
            signal.disconnect(receive)


received = []


@task(queue_name="hooks", priority=5)
@policy(max_attempts=7)
def clean_up(dead_id):
    received.append(dead_id)
