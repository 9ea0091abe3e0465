"""Every row is changed exactly once while workers are killed, stopped and robbed of their lease.

RESUME_ROWS and RESUME_FAULTS make the test longer.
"""

import os
import signal
import time
from collections import Counter

from django.db import connection, transaction

from django_nobroker import Job, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Step
from tests.steps.tables import Row, Tables, counts, increment
from tests.support.work import Quiet

from .programs import scene
from .stage import QUICK, ProcessTestCase

TAGS = ["faults"]

ROWS = int(os.environ.get("RESUME_ROWS", "700"))
FAULTS = int(os.environ.get("RESUME_FAULTS", "6"))
# Rows between two faults. Each fault hits the middle of a chunk.
SPACING = ROWS // (FAULTS + 1)
CHUNK = SPACING // 3 - 1


def backfill(job):
    with job.each(Row.objects.all(), CHUNK) as rows:
        for row in rows:
            increment(row)
            fault, rest = divmod(row.pk, SPACING)
            if not rest and fault <= FAULTS:
                scene.mark(f"reached-{fault}")
                while not (job.stopping or scene.path(f"continue-{fault}").exists()):
                    time.sleep(0.01)


class ResumingTests(Quiet, Tables, ProcessTestCase):
    nobroker = QUICK | {"QUEUES": {"work": {"HANDLER": f"{__name__}.backfill"}}}

    def test_every_row_is_incremented_once(self):
        Row.objects.bulk_create((Row(id=n) for n in range(11, ROWS + 1)), batch_size=1000)
        self.queue.enqueue(None, max_attempts=3)
        worker = self.worker()
        for number in range(1, FAULTS + 1):
            self.wait_for_mark(f"reached-{number}")
            fault = (self.kill, self.terminate, self.take_lease)[number % 3]
            worker = fault(worker, f"continue-{number}")
        self.wait_for_states(done=1)
        self.assertEqual(Counter(counts()), {1: ROWS})
        self.assertEqual(Step.objects.get().rows_done, ROWS)

    def kill(self, worker, mark):
        worker.kill()
        self.mark(mark)
        self.expire()
        return self.worker()

    def terminate(self, worker, mark):
        worker.send(signal.SIGTERM)
        worker.wait()
        return self.worker()

    def take_lease(self, worker, mark):
        if connection.vendor == "sqlite":
            # The chunk holds the only write lock, so nobody can take its lease.
            return self.kill(worker, mark)
        self.expire()
        self.mark(mark)
        return worker

    @transaction.atomic
    def expire(self):
        Job.objects.filter(state="leased").update(lease_expires_at=Ahead(-1))
        list(transitions.recover("default", lambda outcomes: None))
