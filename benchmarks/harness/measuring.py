"""What is measured, and the same for every contestant.

enqueue       no-op jobs a second, each in a commit of its own, one after the other, no worker up
enqueue_many  rows a second, 1,000 in a call and a commit, where the project has such a call
drain         jobs a second: the queue is full before the worker starts; from the start of the
              first handler until the queue itself says that nothing is left
latency       milliseconds from when the enqueuer knows that its commit is done until the handler
              starts, one job at a time, on a worker that is idle
"""

import random
import statistics
import sys
import time
from dataclasses import asdict, dataclass

from . import servers
from .processes import Workers

# Enqueued before the clock starts: connections, caches, prepared statements.
WARM_UP = 100
# Seconds that a worker is left alone before it counts as idle.
REST = 1.0
# Seconds until the next job, drawn anew each time, so as not to keep step with anybody's polling.
GAPS = (0.05, 0.15)
PATIENCE = 300.0
# Seconds in which a job on an idle worker has to start.
TOO_LATE = 20.0


@dataclass(frozen=True)
class Sizes:
    """How much of each is done."""

    jobs: int = 20_000
    singles: int = 2_000
    latencies: int = 100


def measure(contestant, noted, sizes):
    """Return all figures of one contestant."""
    jobs = min(sizes.jobs, contestant.most_jobs or sizes.jobs)
    singles = min(sizes.singles, jobs // 2)
    contestant.prepare()
    found = enqueueing(contestant, jobs, singles)
    servers.analyze(contestant.database, contestant.name)
    with started(contestant) as workers:
        found["drain"] = drain(contestant, workers, noted, jobs)
        time.sleep(REST)
        found |= spread(latencies(contestant, workers, noted, range(sizes.latencies)))
    contestant.close()
    return found | {"sizes": asdict(sizes) | {"jobs": jobs, "singles": singles}}


def started(contestant):
    """Return the contestant's own workers, to be used in a `with` statement."""
    return Workers([contestant.worker_command()] * contestant.processes, stop=contestant.stop)


def enqueueing(contestant, jobs, singles):
    """Enqueue so many jobs in all, some of them one by one; return the rates."""
    warm = min(WARM_UP, singles // 2)
    contestant.enqueue(warm)
    found = {"enqueue": rate(singles - warm, lambda: contestant.enqueue(singles - warm))}
    left = jobs - singles
    if contestant.largest_call is None:
        contestant.fill(left)
        return found | {"enqueue_many": None}
    whole = left - left % contestant.largest_call
    found["enqueue_many"] = rate(whole, lambda: contestant.fill(whole)) if whole else None
    contestant.fill(left - whole)
    return found


def drain(contestant, workers, noted, jobs):
    """Return jobs a second, from the first handler's start until the queue is empty."""
    # Handlers are counted in memory; the queue is asked only once all of them have been called.
    workers.until(lambda: noted.total >= jobs, PATIENCE)
    end = workers.until(contestant.is_empty, PATIENCE)
    return jobs / (end - noted.first)


def latencies(contestant, workers, noted, numbers):
    """Return the seconds between commit and start of jobs with these numbers, one by one."""
    found = []
    for number in numbers:
        committed = contestant.enqueue_stamp(number)
        workers.until(lambda: noted.stamped(number), TOO_LATE)  # noqa: B023 - called here only
        found.append(noted.stamped(number) - committed)
        time.sleep(random.uniform(*GAPS))
    return found


def spread(seconds):
    """Return median and 95th percentile, in milliseconds."""
    return {
        "p50": 1000 * statistics.median(seconds),
        "p95": 1000 * percentile(seconds, 0.95),
    }


def percentile(values, share):
    """Return the smallest value that at least this share of the values does not exceed."""
    ordered = sorted(values)
    return ordered[max(0, -int(-share * len(ordered) // 1) - 1)]


def rate(count, work):
    """Do the work; return so many divided by the seconds it took."""
    began = time.perf_counter()
    work()
    return count / (time.perf_counter() - began)


def tell(text):
    """Tell a person how far it is, beside what is read by programs."""
    print(text, file=sys.stderr, flush=True)
