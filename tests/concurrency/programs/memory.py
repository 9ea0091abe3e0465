"""How much memory a worker takes: 8,000 small payloads, then 1,000 of 1 MB and 200 of 8 MB.

    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.memory

Prints the most that it had, which must stay below 300 MB. Needs Linux.
"""

import sys
import time
from pathlib import Path

from django_nobroker import Job

from ..stage import ProcessTestCase

MEGABYTE = 1_000_000
PAYLOADS = ((8000, 10), (1000, MEGABYTE), (200, 8 * MEGABYTE))
MOST = 300
# Seconds that all of them may take.
LIMIT = 900


def peak(process):
    """Return the most resident memory that a process has had, in megabytes."""
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    [kilobytes] = [line.split()[1] for line in lines if line.startswith("VmHWM:")]
    return int(kilobytes) * 1024 / MEGABYTE


class MemoryTests(ProcessTestCase):
    nobroker = {}
    forks = False

    def test_large_payloads_behind_small_ones(self):
        for count, size in PAYLOADS:
            batch = max(1, min(1000, 8 * MEGABYTE // size))
            for _ in range(count // batch):
                self.queue.enqueue_many(["x" * size] * batch)
        worker = self.worker("do_nothing", "--queue", "work")
        until = time.monotonic() + LIMIT
        while Job.objects.exclude(state="done").exists() and time.monotonic() < until:
            time.sleep(0.5)
        most = peak(worker.process)
        worker.stop()
        sys.stderr.write(f"\n{self.queue.stats()}; the worker had {most:.0f} MB at its peak\n")
        self.assertFalse(Job.objects.exclude(state="done").exists())
        self.assertLess(most, MOST)
