r"""Workers under random faults: no job may suffer from them. Prints what became of all jobs.

The suite takes twenty seconds of it on each database. This takes ten minutes, with other faults:

    CHAOS_SECONDS=600 CHAOS_SEED=2 \
        python3 runtests.py --database postgresql tests.concurrency.test_chaos

The seed fixes which jobs and faults there are, not how they interleave: the same seed may find a
fault of the engine only sometimes.
"""

import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import skipUnless

from django.contrib.auth.models import User
from django.db import connection, connections

from django_nobroker import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.dialects import needs_own_sql

from .programs.held_tasks import TaskHolds
from .stage import ProcessTestCase, other_sessions

if SUPPORTED:
    from .programs import chaos_items, chaos_jobs
    from .programs.chaos_account import Account, Kill
    from .programs.chaos_faults import RowFaults, SessionFaults, WorkerFaults

TAGS = ["chaos"]

SECONDS = float(os.environ.get("CHAOS_SECONDS", 20))
SEED = os.environ.get("CHAOS_SEED", "1")
# Seconds after the last fault in which all jobs come to their end. What the dead workers held is
# recovered after up to twice the longest visibility timeout.
LIMIT = 120.0


@needs_own_sql
@skipUnless(SUPPORTED, "django.tasks came with Django 6.0")
class ChaosTests(ProcessTestCase):
    def setUp(self):
        super().setUp()
        self.nobroker = chaos_jobs.NOBROKER
        self.enterContext(self.settings(NOBROKER=self.nobroker))
        User.objects.create(pk=1, username="chaos")
        # What was done to the workers, as (time, text).
        self.faults = []

    def note(self, text):
        self.faults.append((time.time(), text))

    def test_no_job_is_lost_or_repeated_under_random_faults(self):
        kinds = []
        if connection.vendor != "sqlite":
            kinds.append(SessionFaults(self, random.Random(f"{SEED} sessions")))
        workers = WorkerFaults(self, random.Random(f"{SEED} workers"))
        rows = RowFaults(self, random.Random(f"{SEED} rows"))
        holds = TaskHolds(random.Random(f"{SEED} tasks"), *chaos_jobs.TASKS, chaos_items.plain)
        enqueued = self.enqueue_during([*kinds, workers, rows, holds])
        holds.end()
        # Outages put off the recovery of leases, and a kill excuses their loss. Neither hits these.
        enqueued.update(chaos_jobs.enqueue_long())
        self.wait_until_nothing_is_left()
        memory = workers.most_memory()
        codes, bad = workers.end_all()
        crashes = {
            int(pid): Kill(float(moment)) for pid, moment in map(str.split, self.marks("crashes"))
        }
        killed = workers.killed | crashes
        marks = self.marks("runs")
        account = Account(
            enqueued, rows.cancelled, killed, workers.frozen, workers.cut_off(), marks
        )
        ends = ", ".join(f"{count} with {code}" for code, count in codes.items())
        sys.stderr.write(
            f"\n{connection.vendor}, seed {SEED}, {SECONDS:g} s\n{account.figures()}"
            f"workers     {len(workers.killed):6} killed, {len(workers.frozen)} frozen, "
            f"{len(crashes)} crashed by a job; ended when asked: {ends}; "
            f"{memory} MB at most\n"
            f"tasks       {holds.count:6} times paused, throttled or resumed\n"
            f"items       {chaos_items.probes_in_outages():6} failed alone in outages\n"
        )
        if connection.vendor != "sqlite":
            self.wait_for(lambda: not other_sessions(), "the end of all sessions")
        stories = [
            f"=== {what}: {len(ids)}\n{account.story(id, self.faults, self.programs)}"
            for what, ids in account.wrong().items()
            for id in sorted(ids)[:3]
        ]
        stories += [f"=== did not end with 0\n{worker.said[-3000:]}" for worker in bad]
        if stories:
            self.fail("\n".join(stories))
        self.assertEqual(self.marks("mixed"), [], "Calls mixed tenants.")
        self.assertEqual(chaos_items.with_wrong_results(), set())
        self.assertTrue(Job.objects.filter(metadata_text__contains='"call"').exists())

    def enqueue_during(self, faults):
        """Enqueue jobs while there are faults, each kind in a thread; return the jobs' ids."""
        until = time.monotonic() + SECONDS
        rng = random.Random(f"{SEED} jobs")
        enqueued = set(chaos_jobs.enqueue_long())
        with ThreadPoolExecutor() as pool:
            threads = [pool.submit(self.cause, kind, until) for kind in faults]
            while time.monotonic() < until:
                enqueued.update(chaos_jobs.enqueue_some(rng))
                if rng.random() < 0.2:
                    enqueued.update(chaos_items.enqueue_some(rng))
                time.sleep(rng.uniform(0.0, 0.5))
        for thread in threads:
            thread.result()
        return enqueued

    def cause(self, kind, until):
        """Cause faults of this kind, one after the other."""
        while time.monotonic() < until:
            kind.cause_one()
        connections.close_all()

    def wait_until_nothing_is_left(self):
        """Wait for the end of all jobs; what is left at the limit is counted."""
        until = time.monotonic() + LIMIT
        unfinished = Job.objects.filter(state__in=["ready", "leased"])
        while unfinished.exists() and time.monotonic() < until:
            time.sleep(0.2)
