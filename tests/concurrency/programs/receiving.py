"""The handler of `test_messages`. The previous release imports it too."""

import random
import time

from django.db.models import F

from django_nobroker import Snooze, models
from tests.steps.tables import Row

from . import scene


def handle(job):
    if not hasattr(models, "Message"):
        scene.mark("previous")
    if not hasattr(job, "receive"):
        # Slowly, or it would take most leases away from the other workers.
        time.sleep(0.5)
        # Only a due job gets here, so this cannot make up for a lost wake-up.
        raise Snooze(1)
    job.step("begin", int)
    try:
        time.sleep(random.uniform(0, 0.01))
        value = job.receive("go")
    finally:
        time.sleep(random.uniform(0, 0.05))
    scene.mark("seen", value)
    job.step("add", Row.objects.filter(pk=job.payload).update, count=F("count") + value)
