"""Imports that hold a transaction of their own for longer than their lease."""

import time

from django.contrib.auth.models import Group
from django.db import transaction

from django_nobroker import Job, Queue

from . import scene

# What a job can do to its own row. Some of these lock it until the commit.
CALLS = {
    "progress": lambda job: job.set_progress(0.5),
    "extend": lambda job: Queue(job.queue).extend(job, 0.1),
    "refresh": lambda job: job.refresh_from_db(),
    "lock": lambda job: Job.objects.select_for_update().get(pk=job.pk),
    "update": lambda job: Job.objects.filter(pk=job.pk).update(subject="import"),
}


def run(job):
    """Make the payload's calls throughout a transaction, and then go on outside of it."""
    calls, seconds = job.payload["calls"], job.payload["seconds"]
    with transaction.atomic():
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for name in calls:
                CALLS[name](job)
            time.sleep(0.25)
        Group.objects.create(name=f"{job.id} {job.attempts}")
    time.sleep(job.payload["then"])
    job.set_progress(1)
    scene.mark("imported", job.id)
