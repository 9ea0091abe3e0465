"""Moves payload jobs from the project into a ukue file, each at least once.

A batch is committed to the file while its rows are locked in the project, and deleted there
afterwards. A kill between the two commits leaves that batch in both places.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

from django.db.models import Count, Exists, Max, OuterRef, Q

from .. import transitions
from ..models import Job, QueueControl, State, Ticket
from ..values.arguments import EARLIEST
from . import codec
from .file import Row, UkueFile


def _is_constrained() -> Q:
    """Return the condition that a job has limits, an order, dependencies or an expiry.

    ukue would run it without regard to them.
    """
    has_tickets = Exists(Ticket.objects.filter(job=OuterRef("pk")))
    return Q(gated=True) | Q(expires_at__isnull=False) | Q(has_tickets)


class Export:
    """One pass over the waiting and dead jobs that some queues have when it is created."""

    def __init__(self, file: UkueFile, alias: str, queues: Collection[str]) -> None:
        self.file = file
        controls = QueueControl.objects.using(alias).filter(queue__in=queues)
        paused = set(controls.values_list("queue", flat=True))
        jobs = Job.objects.using(alias).filter(queue__in={*queues} - paused, task="")
        # Two conditions, since each state has its own partial index.
        waiting = jobs.filter(Q(state=State.READY) | Q(state=State.DEAD))
        constrained = waiting.filter(_is_constrained()).values_list("queue", flat=True).distinct()
        self.problems = [
            *(f"Queue {queue} is paused. Resume it to export its jobs." for queue in paused),
            *(
                f"Jobs in queue {queue} that have gates or an expiry were not exported, because "
                "ukue cannot enforce those options. Run them with nobroker_work or over HTTP."
                for queue in constrained
            ),
        ]
        movable = waiting.exclude(_is_constrained())
        found = movable.aggregate(total=Count("pk"), last=Max("pk"))
        self._jobs = movable.filter(pk__lte=found["last"]) if found["total"] else movable.none()
        self.total: int = found["total"]
        self.running = jobs.filter(state=State.LEASED).count()

    def run(self) -> Iterator[int]:
        """Move the jobs, and yield the size of each batch."""
        return transitions.export_jobs(self._jobs, lambda jobs: self.file.add(map(row_of, jobs)))


def row_of(job: Job) -> Row:
    """Return the row to insert for a job."""
    return Row(
        id=None,
        queue=job.queue,
        state=job.state,
        payload=codec.to_bytes(job.payload_text),
        last_error=job.last_error,
        priority=job.priority,
        attempts=job.attempts,
        max_attempts=job.max_attempts,
        run_at=_milliseconds(job.available_at),
        created_at=_milliseconds(job.created_at),
        updated_at=_milliseconds(job.finished_at or job.created_at),
    )


def _milliseconds(instant: datetime) -> int:
    return (instant - EARLIEST) // timedelta(milliseconds=1)
