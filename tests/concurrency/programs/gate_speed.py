"""Prints what gates cost. Not part of the suite.

python3 runtests.py --database postgresql tests.concurrency.programs.gate_speed
"""

import statistics
import sys
import time
import tracemalloc
from itertools import pairwise

from django.core.management import call_command
from django.db import connection
from django.test import TransactionTestCase

from django_nobroker import Batch, Job, Limit, Queue, sql, transitions
from django_nobroker.worker.runtime.system import resident_bytes
from tests.support.processes import alone
from tests.support.work import Background, Quiet, eventually, worker

QUEUE = Queue()


def report(text):
    sys.stderr.write(f"\n{connection.vendor}: {text}\n")


def drain(handler=lambda job: None):
    """Return the jobs per second of one worker, and its CPU microseconds per job."""
    began, cpu = time.perf_counter(), time.process_time()
    done = worker(handler, poll_interval=None).run().succeeded
    rate, cost = done / (time.perf_counter() - began), (time.process_time() - cpu) / done * 1e6
    return f"{done} jobs, {rate:.0f}/s, {cost:.0f} us of CPU each"


def median_ms(work):
    times = [time.perf_counter()]
    for _ in range(200):
        work()
        times.append(time.perf_counter())
    return f"{statistics.median(b - a for a, b in pairwise(times)) * 1000:.2f} ms"


@alone
class Speed(Quiet, TransactionTestCase):
    def test_claims(self):
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), 1, "worker", 600)
        for blocked in (200, 100_000):
            QUEUE.enqueue_many(range(blocked), limit=Limit(1))
            QUEUE.enqueue_many(range(200))
            plain = median_ms(lambda: transitions.lease("default", claim))
            gated = median_ms(lambda: QUEUE.ack(QUEUE.lease_one()))
            report(f"beside {blocked} blocked jobs: claim {plain}; admit, lease and ack {gated}")

    def test_keys(self):
        QUEUE.enqueue_many(range(30_000))
        report(f"plain: {drain()}")
        QUEUE.enqueue_many([*range(10_000)] * 3, ordered="{payload}")
        report(f"10,000 keys: {drain()}")

    def test_successors(self):
        for option in ("after", "ordered"):
            times, job = [], None
            with Batch():
                for _ in range(100):
                    job = QUEUE.enqueue(0, **{option: job if option == "after" else "key"})
            running = worker(
                lambda job, times=times: times.append(time.perf_counter()),
                burst=False,
                poll_interval=None,
            )
            cpu = time.process_time()
            with Background(running):
                eventually(lambda times=times: len(times) == 100)
            gaps = sorted(1000 * (b - a) for a, b in pairwise(times))
            report(f"successor with {option}: median {gaps[49]:.0f} ms, p95 {gaps[94]:.0f} ms")
            report(f"{(time.process_time() - cpu) * 10:.0f} ms of CPU each")

    def test_batch(self):
        def handle(job):
            if job.payload == "last":
                tracemalloc.start()
                count = sum(1 for _ in job.dependencies())
                report(f"read {count} results in {tracemalloc.get_traced_memory()[1] >> 10} KiB")
                tracemalloc.stop()

        for size in (10_000, 100_000):
            with Batch() as batch:
                for _ in range(size // 1000):
                    QUEUE.enqueue_many(range(1000), batch=batch)
                QUEUE.enqueue("last", after=batch)
            report(f"batch: {drain(handle)}; {resident_bytes() >> 20} MiB resident")

    def test_migration(self):
        QUEUE.enqueue_many(range(1000))
        call_command("migrate", "nobroker", "0007", verbosity=0)
        with connection.cursor() as cursor:
            cursor.execute(
                "INSERT INTO nobroker_job (payload) SELECT '0' FROM nobroker_job a, nobroker_job b"
            )
        began = time.perf_counter()
        call_command("migrate", "nobroker", verbosity=0)
        seconds = time.perf_counter() - began
        report(f"migrated {Job.objects.count()} jobs in {seconds:.1f} s")
