"""A job whose worker is healthy runs once, whatever it does in its own transactions.

IMPORTS sets the number of jobs.
"""

import os
from itertools import cycle, islice

from django.contrib.auth.models import Group
from django.db import connection

from django_nobroker.models import Attempt, Job

from .programs.importing import CALLS
from .stage import QUICK, ProcessTestCase

TAGS = ["faults"]

LEASE = 4.0
MIXES = [*([name] for name in CALLS), ["progress", "extend"]]
# On SQLite the transactions take turns, and each blocks all renewals.
IMPORTS = int(os.environ.get("IMPORTS", 1 if connection.vendor == "sqlite" else 3 * len(MIXES)))


class LongTransactionTests(ProcessTestCase):
    nobroker = QUICK | {"VISIBILITY_TIMEOUT": LEASE}

    def test_transaction_that_outlasts_the_lease_is_committed_once(self):
        slots = -(-IMPORTS // 3)
        workers = [
            self.start(
                "worker",
                "-m",
                "django",
                "nobroker_work",
                f"{__package__}.programs.importing:run",
                "-c",
                slots,
            )
            for _ in range(3)
        ]
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
        # They end at different moments between two renewals.
        jobs = self.queue.enqueue_many(
            {"calls": calls, "seconds": 1.5 * LEASE + number % 8 / 4, "then": LEASE / 2}
            for number, calls in enumerate(islice(cycle(reversed(MIXES)), IMPORTS))
        )
        unfinished = Job.objects.exclude(state="done")
        self.wait_for(lambda: not unfinished.exists() or Attempt.objects.exists(), "the imports")
        self.assertEqual(list(Attempt.objects.values_list("job", "message")), [])
        self.stop_all(workers)
        committed = Group.objects.values_list("name", flat=True)
        self.assertCountEqual(committed, [f"{job.id} 1" for job in jobs])
        self.assertCountEqual(self.marks("imported"), [str(job.id) for job in jobs])
