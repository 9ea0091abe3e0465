"""How long a failover in a cloud stops a worker: old connections get no answer, new ones work.

    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.failover

Prints the seconds until the next job started, and until what had run meanwhile was settled. The
connections have the options of the project alone: no keepalive, and no timeout for reading.
"""

import sys
import time

from django.db import connection

from ..stage import ProcessTestCase
from .proxy import Proxy


class FailoverTests(ProcessTestCase):
    nobroker = {}

    def test_a_failover(self):
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        settings = connection.settings_dict
        proxy = Proxy(settings["HOST"], settings["PORT"])
        self.addCleanup(proxy.close)
        self.database = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        self.queue.enqueue_many(["before"] * 3)
        worker = self.worker("hang", "-c", 4)
        self.wait_for_mark("started", 3)
        proxy.lose()
        lost = time.monotonic()
        self.mark("go")
        self.queue.enqueue("next")
        self.wait_for_mark("started", 4)
        started = time.monotonic() - lost
        self.wait_for_states(done=4)
        settled = time.monotonic() - lost
        sys.stderr.write(
            f"\n{connection.vendor}: the next job started after {started:.1f} s, "
            f"and all were settled after {settled:.1f} s\n"
        )
        worker.stop()
