"""Workers with --prefetch that are killed, stopped, or cut off from their database.

PREFETCH_KILLS  how many workers to kill
OUTAGE_SECONDS  how long the database is away
"""

import os
import random
import re
import signal
import time
from contextlib import suppress
from itertools import cycle, islice
from unittest import skipUnless

from django.db import connection
from django.test import tag

from django_nobroker import Job
from django_nobroker.tasks import SUPPORTED

from .programs.proxy import Proxy
from .stage import QUICK, ProcessTestCase

if SUPPORTED:
    from .programs.prefetched import TASKS, plain

TAGS = ["faults"]

# The slots of a worker, and its options.
WORKERS = ((1, ()), (4, ("--concurrency", 4)), (4, ("--concurrency", 2, "--processes", 2)))
KILLS = int(os.environ.get("PREFETCH_KILLS", len(WORKERS)))
OUTAGE = float(os.environ.get("OUTAGE_SECONDS", 1))


@skipUnless(SUPPORTED, "needs a tasks framework")
class PrefetchTests(ProcessTestCase):
    nobroker = QUICK | {"VISIBILITY_TIMEOUT": 30.0}

    def started(self, prefix=""):
        return [name for name in self.marks("started") if name.startswith(prefix)]

    def test_kill_repeats_at_most_one_job_for_each_slot_with_0(self):
        rng = random.Random(1)
        for kill, (slots, options) in enumerate(islice(cycle(WORKERS), KILLS)):
            prefix = f"{kill}-"
            before = len(self.started())
            jobs = Job.objects.filter(queue=f"kill{kill}")
            for number in range(160):
                rng.choice(TASKS).using(queue_name=f"kill{kill}").enqueue(f"{prefix}{number}")
            worker = self.worker(None, "-q", f"kill{kill}", "--prefetch", 0, *options)
            self.wait_for_mark("started", before + rng.randrange(10, 60))
            worker.kill()
            for pid in re.findall(r"Worker [^ :]+:(\d+):\w+ serves", worker.said):
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            # In this order, because a process may still be ending.
            repeated = len(self.started(prefix)) - jobs.filter(state="done").count()
            self.assertLessEqual(repeated, slots, options)
            self.assertLessEqual(jobs.filter(state="leased").count(), slots, options)
            self.assertIn("with --prefetch 0,", worker.said)
            jobs.cancel(terminate=True)

    @tag("smoke")
    def test_stop_saves_every_outcome_and_uses_no_other_attempt(self):
        plain.enqueue_many(([number], {}) for number in range(2000))
        worker = self.worker(None, "--prefetch", 0.5)
        self.wait_for_mark("started", 100)
        worker.stop()
        self.assertEqual(Job.objects.filter(state="done").count(), len(self.started()))
        self.assertFalse(Job.objects.exclude(state="done").filter(attempts__gt=0).exists())

    def test_outage_repeats_no_job(self):
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        proxy = Proxy(connection.settings_dict["HOST"], connection.settings_dict["PORT"])
        self.addCleanup(proxy.close)
        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        workers = []
        for prefetch in (0, 0.5):
            queue = f"prefetch-{prefetch}"
            plain.using(queue_name=queue).enqueue_many(([f"{queue}:{n}"], {}) for n in range(300))
            workers.append(self.worker(None, "-q", queue, "--prefetch", prefetch, database=through))
        self.wait_for(
            lambda: self.started("prefetch-0:") and len(self.started("prefetch-0.5:")) > 30,
            "both workers to run jobs",
        )
        proxy.cut()
        time.sleep(OUTAGE)
        proxy.mend()
        self.wait_for_states(done=600)
        self.stop_all(workers)
        self.assertEqual((len(self.started()), len(set(self.started()))), (600, 600))
