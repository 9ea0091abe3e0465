"""Atomic handlers that hang and are cut off: each effect is there once, and no lock is left.

python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.cutoffs
"""

import itertools
import sys

from django.contrib.auth.models import Group
from django.db import connection

from django_nobroker.models import Attempt
from testproject.shop.models import OrderLine
from tests.support.counters import create_counters

from ..stage import ProcessTestCase
from .hanging import KINDS

# One in five hangs at its first attempt, in one way or the other. There are fewer on SQLite, where
# each of these keeps all others waiting for seven seconds.
JOBS = 25 if connection.vendor == "sqlite" else 300
LOCKS = {
    "postgresql": "SELECT count(*) FROM pg_locks JOIN pg_database ON pg_database.oid = database"
    " WHERE datname = current_database() AND pid <> pg_backend_pid()"
    " AND mode NOT LIKE 'AccessShare%%'",
    "mysql": "SELECT count(*) FROM information_schema.innodb_trx",
}


class CutOffTests(ProcessTestCase):
    nobroker = {"BACKOFF": {"base": 0.1, "max_delay": 1.0}}

    def setUp(self):
        super().setUp()
        ways = itertools.cycle(KINDS)
        for number, line in enumerate(create_counters(JOBS)):
            kind = next(ways) if number % 5 == 0 else None
            self.queue.enqueue({"line": line.pk, "kind": kind})

    def test_each_effect_is_there_once(self):
        path = "tests.concurrency.programs.hanging:count_and_hang_first"
        worker = self.start(
            "worker", "-m", "django", "nobroker_work", path, "-c", 8, "--processes", 2
        )
        self.wait_for_states(done=JOBS)
        locks = self.locks()
        counters = list(OrderLine.objects.values_list("quantity", flat=True))
        errors = sorted(set(Attempt.objects.values_list("error_class", flat=True)))
        sys.stderr.write(
            f"\n{connection.vendor}: {counters.count(1)} of {JOBS} counters are 1; "
            f"{Attempt.objects.count()} attempts failed, with {errors}; {locks} locks left\n"
        )
        self.assertEqual(counters, [1] * JOBS)
        self.assertEqual(Group.objects.count(), JOBS)
        self.assertEqual(locks, 0)
        # No job failed because another one hung.
        self.assertEqual(Attempt.objects.count(), JOBS // 5)
        worker.stop()

    def locks(self):
        """Return how many locks other sessions hold, by the server's own list."""
        if connection.vendor == "sqlite":
            return 0
        with connection.cursor() as cursor:
            cursor.execute(LOCKS[connection.vendor])
            return cursor.fetchone()[0]
