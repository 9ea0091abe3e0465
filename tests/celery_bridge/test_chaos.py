"""Workflows complete while workers are killed and their database sessions are ended.

CELERY_TASKS=1000 enlarges the test. With CHAOS_PREVIOUS, a worker of that release takes part.
"""

import itertools
import math
import os
import random
import time
from functools import partial

from django.db import connection

from django_nobroker import Job
from tests.concurrency.stage import PREVIOUS, QUICK, ProcessTestCase, cut_other_sessions

from . import workflows

TAGS = ["faults"]

COUNT = math.ceil(int(os.environ.get("CELERY_TASKS", "90")) / workflows.TASKS)
SETTINGS = f"--settings={__package__}.settings"
# A fault happens whenever this many more jobs are done.
FAULT_EVERY = 20


class ChaosTests(ProcessTestCase):
    nobroker = QUICK | {"CELERY_APP": f"{workflows.__name__}.app", "MAX_ATTEMPTS": 50}
    forks = False

    def manage(self, *command):
        return self.start(command[0], "-m", "django", *command, SETTINGS)

    def start_worker(self, place):
        if PREVIOUS and place == 0:
            return self.start_previous("nobroker_work", SETTINGS)
        return self.manage("nobroker_work", *["--concurrency=2"] * (place == 2))

    def has_progressed(self, count):
        return Job.objects.filter(state="done").count() >= count or self.is_over()

    def is_over(self):
        return set(self.states()) <= {"done", "dead", "cancelled"}

    def test_every_workflow_completes(self):
        self.manage("migrate", "django_celery_results").wait()
        self.addCleanup(lambda: self.manage("migrate", "django_celery_results", "zero").wait())
        self.manage("shell", "-c", f"import {workflows.__name__} as w; w.start({COUNT})").wait()
        workers = [self.start_worker(place) for place in range(3)]
        self.addCleanup(lambda: [worker.kill() for worker in workers])
        chance = random.Random(1)
        for fault in itertools.count(1):
            self.wait_for(partial(self.has_progressed, fault * FAULT_EVERY), "progress")
            if self.is_over():
                break
            time.sleep(chance.random() / 20)
            if fault % 2 and connection.vendor != "sqlite":
                cut_other_sessions()
            else:
                workers[place := chance.randrange(3)].kill()
                workers[place] = self.start_worker(place)
        errors = [job.last_error for job in Job.objects.dead()]
        self.assertFalse(errors, self.everything_said())
        self.assertEqual(set(self.marks("calls")), {f"{number} 7" for number in range(COUNT)})
        if not PREVIOUS:
            self.assertEqual(Job.objects.filter(task=workflows.finish.name).count(), COUNT)
