"""Sixty SIGTERMs at random moments, the start included: a worker is always out in time, with 0.

    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.stops

Half of the workers have two processes. Needs Linux.
"""

import os
import random
import re
import signal
import sys
import time
from pathlib import Path

from ..stage import ProcessTestCase, process_is_there

STOPS = int(os.environ.get("STOPS", "60"))
# Seconds that a stop may take on a busy machine. The handlers take 5 ms.
LIMIT = 10.0
OPTIONS = ((), ("--processes", 2), ("--processes", 2, "--preload"), ("-c", 2))


def heeds_signals(process):
    """Return whether a process handles SIGTERM: while Python and Django start, none does."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    caught = int(re.search(r"^SigCgt:\s*(\w+)", status, re.MULTILINE)[1], 16)
    return bool(caught >> (signal.SIGTERM - 1) & 1)


class StopTests(ProcessTestCase):
    # With the leases of a project: on a busy machine short ones expire.
    nobroker = {}
    forks = False

    def start_worker(self, turn):
        return self.worker("effect_again", *OPTIONS[turn % len(OPTIONS)])

    def test_stops_at_random_moments(self):
        self.queue.enqueue_many({"effect": f"job {n}"} for n in range(100 * STOPS))
        began = time.monotonic()
        first = self.start_worker(1)
        self.wait_until_said(first, "Ctrl-C stops it")
        start = time.monotonic() - began
        first.stop()
        early, longest = 0, 0.0
        for turn in range(STOPS):
            worker = self.start_worker(turn)
            time.sleep(random.random() * 2 * start)
            is_early = not heeds_signals(worker.process)
            sent = time.monotonic()
            worker.send(signal.SIGTERM)
            if is_early:
                early += 1
                self.assertIn(worker.process.wait(LIMIT), (0, -signal.SIGTERM), worker.said)
            else:
                worker.wait()
                self.assert_calm(worker)
            longest = max(longest, time.monotonic() - sent)
            sys.stderr.write("e" if is_early else ".")
            sys.stderr.flush()
            children = map(int, re.findall(r"Worker [^ :]+:(\d+):\w+ serves", worker.said))
            self.assertFalse(any(map(process_is_there, children)))
            self.assertNotIn("leased", self.states())
        sys.stderr.write(
            f"\n{STOPS} stops, {early} of them before the command began; the longest took "
            f"{longest:.1f} s; jobs {self.states()}\n"
        )
        self.assertLess(longest, LIMIT)
