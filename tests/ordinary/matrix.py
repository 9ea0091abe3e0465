"""The jobs, the ways to stop them and the kinds of worker, and what is promised for each case."""

from typing import NamedTuple

from tests.support import IS_FULL

# Seconds. See `handlers`.
TIME_LIMIT = 3600


class Job(NamedTuple):
    # A function in `jobs`, and what it returns for the run with this key.
    path: str
    answer: str
    # How many requests a run sends to the mocks.
    requests: int = 0
    is_async: bool = False
    needs_redis: bool = False

    @property
    def name(self):
        return self.path.partition(".")[2]


JOBS = (
    Job("web.requests_with_retry", "reply to {key}", requests=1),
    Job("sdk.sdk", "reply to {key}", requests=1),
    Job("locks.redis_lock", "reply to {key}", needs_redis=True),
    Job("cache.cache_client", "reply to {key}", requests=1),
    Job("loops.file_checks", "checked"),
    Job("loops.translations", "Ja 1.234,50 {key}"),
    Job("loops.except_exception", "fetched"),
    Job("loops.loop_ending_in_if", "user0@example.com"),
    Job("coroutines.under_async_to_sync", "reply to {key}", requests=1),
    Job("coroutines.async_job", "reply to {key}", requests=1, is_async=True),
    Job("pools.module_thread_pool", "converted {key}"),
    Job("pools.own_thread_pool", "uploaded 45"),
    Job("pools.module_pool_fork", "converted {key}"),
    Job("pools.module_pool_forkserver", "converted {key}"),
    Job("pools.module_pool_spawn", "converted {key}"),
    Job("pools.own_pool_fork", "converted {key}"),
    Job("pools.own_pool_forkserver", "converted {key}"),
    Job("pools.own_pool_spawn", "converted {key}"),
)
BY_NAME = {job.name: job for job in JOBS}


class Stop(NamedTuple):
    # The state and the error class of the stopped job, which has one attempt.
    outcome: tuple[str, str]
    ends_worker: bool = False
    options: tuple[str, ...] = ()


TIMEOUT = Stop(("dead", "JobTimeout"))
TERMINATE = Stop(("cancelled", ""))
SHUTDOWN_TIMEOUT = Stop(("dead", "Interrupted"), True, ("--shutdown-timeout", "0.1"))
SECOND_SIGNAL = Stop(("dead", "Interrupted"), True)


class Kind(NamedTuple):
    options: tuple[str, ...]
    # Whether sync jobs run on the main thread.
    has_one_slot: bool = True
    has_room_for_two: bool = True


PLAIN = Kind((), has_room_for_two=False)
PROCESSES = Kind(("--processes", "2"))
PRELOAD = Kind(("--processes", "2", "--preload"))
SLOTS = Kind(("--concurrency", "2"), has_one_slot=False)

STOPS = (TIMEOUT, TERMINATE, SHUTDOWN_TIMEOUT)
KINDS = (PLAIN, PROCESSES, PRELOAD, SLOTS)


def sample(stop, kind):
    """Return some jobs, such that each runs once or, with --full, meets each stop and worker."""
    if stop is SECOND_SIGNAL:
        # It leads to the same shutdown as --shutdown-timeout.
        return (BY_NAME["except_exception"],)
    if not IS_FULL:
        return JOBS[STOPS.index(stop) * len(KINDS) + KINDS.index(kind) :: len(STOPS) * len(KINDS)]
    return JOBS[(KINDS.index(kind) - STOPS.index(stop)) % len(STOPS) :: len(STOPS)]


class Promises(NamedTuple):
    # If not, the slow call or the loop has to end first, and the job stops at its next query.
    stops_at_once: bool = True
    cleans_up: bool = True
    # Whether the next job runs in the same process.
    keeps_process: bool = False


def promises(job, stop, kind):
    """Return what holds in a case. These are the only differences between the cases."""
    if job.is_async:
        # It is cancelled at an `await`, which leaves the process sound.
        return Promises(keeps_process=not stop.ends_worker)
    if kind.has_one_slot:
        return Promises()
    if stop.ends_worker:
        # A thread cannot be interrupted, so it ends with the process.
        return Promises(cleans_up=False)
    return Promises(stops_at_once=False, keeps_process=True)
