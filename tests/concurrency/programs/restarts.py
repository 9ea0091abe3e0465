r"""A server that restarts again and again below the workers: each atomic effect is there once.

    RESTART="pg_ctlcluster 15 main restart -m immediate" \
        python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.restarts

RESTART is a command for the shell, and returns when the server is there again. Use a server that
nobody else needs.
"""

import os
import subprocess
import sys
import time
from unittest import skipUnless

from django.db import Error, connection

from django_nobroker import Job

from .. import test_exactly_once
from ..stage import QUICK

RESTART = os.environ.get("RESTART")


@skipUnless(RESTART, "RESTART is not set")
class ServerTests(test_exactly_once.ExactlyOnceTests):
    # An error of the database costs an attempt.
    nobroker = QUICK | {"MAX_ATTEMPTS": 100}
    jobs = 2000
    restarts = 10

    def test_every_counter_is_exactly_1(self):
        workers = [self.worker(self.handler, "-c", 4, "--processes", 2) for _ in range(2)]
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
        for _ in range(self.restarts):
            time.sleep(2)
            connection.close()
            subprocess.run(RESTART, shell=True, check=True)
            self.wait_for(self.is_back, "the server")
        left = Job.objects.exclude(state="done").count()
        self.wait_for_states(done=self.jobs)
        self.stop_all(workers)
        sys.stderr.write(
            f"\n{connection.vendor}: {self.restarts} restarts, {left} jobs left after the last; "
            f"jobs by how often they had their effect: {self.counters()}\n"
        )
        self.assertEqual(self.counters(), {1: self.jobs})

    def is_back(self):
        """Return whether the server answers."""
        try:
            connection.ensure_connection()
        except Error:
            return False
        return True
