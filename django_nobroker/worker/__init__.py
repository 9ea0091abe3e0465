"""Worker: leases jobs of one or more queues, runs them, and settles them.

A job is handed over twice, and needs four objects:

    claimer ──ClaimedJob──> runner ──Completion──> completer
      Job: its row                                Settlement: what is written

Read it in this order:

- `base` has the public class. `run` starts the threads and watches them, and `shutdown` ends them.
  They share a `context`. `lifecycle` sends the signals before and after.
- `claimed` is one leased job, a state machine. `claimed_jobs` holds them, and counts the slots.
- Claim: `claiming.claimer` is the polling loop. It leases jobs lane by lane.
- Run: `execution.pipeline` is the one path of every attempt. `execution.runner` drives it, and
  `execution.timeouts` stops it.
- Settle: `completer` collects the completions. `retries` decides their outcomes, `writer` writes
  them, and `dispatcher` passes them to `django_nobroker.events`.
- Renew: `renewal` renews leases. `maintenance` runs recurring tasks, such as ending expired ones.

`connections` looks after the database connections, and `runtime` the process and its supervisor.

Terms:

- settle: write a job's outcome, which ends its lease.
- release: put an unstarted job back, without using up an attempt.
- retire: start no more jobs in a process, and have it replaced.
- slot: room for one running job. A worker has `concurrency` slots.
- lane: the ready jobs of one queue with the same priority and number of lost leases.
- watcher: the thread that runs `Run.watch`, and ends the other threads.
- turn: queues of equal rank take turns, one claim each.
- isolated job: one that has lost a lease, so may have crashed a worker. It stops prefetching while
  it is held, but other jobs still run beside it.
"""

from ..events.counters import WorkerStats
from .base import Worker
from .options import WorkerOptions

__all__ = ["Worker", "WorkerOptions", "WorkerStats"]
