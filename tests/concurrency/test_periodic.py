"""A slot each second, and workers that are killed or stand still: one job for each slot.

PERIODIC_SECONDS=300 runs it for so long, and then also fails if a slot was late by a second.
"""

import os
import signal
import time
from datetime import timedelta

from django_nobroker import Job
from django_nobroker.models import Schedule

from .stage import QUICK, ProcessTestCase

TAGS = ["faults"]

SECONDS = float(os.environ.get("PERIODIC_SECONDS") or 6)
# Seconds between two kills.
EVERY = 3.0
SECOND = timedelta(seconds=1)


class PeriodicTests(ProcessTestCase):
    nobroker = QUICK | {
        "KEEP_DONE": None,
        "PERIODIC": {"tick": {"queue": "work", "payload": 1, "every": 1, "overlap": True}},
    }

    def slots(self):
        return [job.scheduled_for for job in Job.objects.order_by("pk")]

    def skipped_since(self, before):
        """Return how many slots were skipped; fail if any other has not exactly one job."""
        schedule = Schedule.objects.get()
        slots = [slot for slot in self.slots() if slot > before.last_at]
        self.assertEqual(slots, sorted(set(slots)))
        skipped = schedule.skipped - before.skipped
        self.assertEqual(len(slots) + skipped, (schedule.last_at - before.last_at) // SECOND)
        return skipped

    def test_slots_are_taken_once_while_workers_are_killed(self):
        workers = [self.worker("do_nothing") for _ in range(4)]
        self.wait_until_up(workers)
        before = Schedule.objects.get()
        until = time.monotonic() + SECONDS
        while time.monotonic() < until:
            time.sleep(EVERY)
            # Three are up at any time, however long a start takes.
            self.wait_until_up(workers)
            workers.pop(0).kill()
            workers.append(self.worker("do_nothing"))
        self.wait_until_up(workers)
        self.stop_all(workers)
        skipped = self.skipped_since(before)
        if "PERIODIC_SECONDS" in os.environ:
            self.assertEqual(skipped, 0)

    def wait_until_up(self, workers):
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
        self.wait_for(self.slots, "the first slot")

    def test_suspended_worker_runs_only_the_latest_slot(self):
        worker = self.worker("do_nothing")
        self.wait_until_up([worker])
        worker.send(signal.SIGSTOP)
        before, count = Schedule.objects.get(), len(self.slots())
        time.sleep(4)
        self.assertLessEqual(len(self.slots()) - count, 1)
        worker.send(signal.SIGCONT)
        self.wait_for(lambda: len(self.slots()) > count + 2, "slots after the pause")
        worker.stop()
        self.assertGreater(self.skipped_since(before), 0)
