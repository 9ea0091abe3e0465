"""What becomes of jobs whose workers are killed: run at least once, none lost."""

from __future__ import annotations

import random
import time

from ..models import Job, State
from ..worker import Worker, WorkerOptions
from . import effects
from .children import Child
from .chores import QUEUE, add, leave_effect
from .enqueueing import Figures
from .errors import Broken
from .plan import CONCURRENCY
from .scene import Scene

# Poll interval and timeout, in seconds, when waiting for a worker's progress.
POLL_INTERVAL = 0.01
TIMEOUT = 60.0


def kill(scene: Scene, *, jobs: int, kills: int) -> Figures:
    """Kill `kills` busy workers in turn, let another finish, and count the runs."""
    began = time.monotonic()
    effects.make(scene.connection)
    add(scene.connection, "lasting", jobs)
    for number in range(kills):
        # Kill at a random point in this worker's share of the jobs.
        mark = jobs * (number + random.uniform(0.2, 0.8)) / (kills + 1)
        worker = scene.start("serve")
        try:
            _await_runs(scene, worker, mark)
        finally:
            worker.kill()
    scene.start("serve").answer()
    runs, ran, repeated = effects.counts(scene.connection)
    done = Job.objects.using(scene.alias).filter(state=State.DONE).count()
    return {
        "kill": {
            "jobs": jobs,
            "kills": kills,
            "done": done,
            "lost": jobs - min(ran, done),
            "twice": repeated,
            "runs": runs,
            "seconds": round(time.monotonic() - began, 2),
        }
    }


def serve(scene: Scene) -> None:
    """Run a worker until no job is left, those of killed workers included."""
    options = WorkerOptions.checked(
        queues=[QUEUE], concurrency=CONCURRENCY, idle_timeout=0.2, handle_signals=False
    )
    Worker.serving(options, leave_effect).run()


def _await_runs(scene: Scene, worker: Child, mark: float) -> None:
    """Wait until `mark` handlers have run."""
    until = time.monotonic() + TIMEOUT
    while effects.counts(scene.connection)[0] < mark:
        if not worker.is_running():
            worker.answer()  # raises Broken if it failed
            return
        if time.monotonic() > until:
            raise Broken("A worker stalled after another one was killed.")
        time.sleep(POLL_INTERVAL)
