"""done -> ready: runs a finished job again, from the beginning."""

from __future__ import annotations

from functools import partial

from django.db import connections

from .. import sql, tasks
from ..integrations import adapters
from ..models import Job, JobQuerySet, State, Step, Ticket
from . import operate
from .enqueue import EnqueueOptions, task_options
from .gates import members
from .gates.issuing import keyed_tickets, resolve
from .repeats import repeated

# Jobs per transaction. Their payloads are read one at a time, to name their keys.
BATCH = 100


def rerun(jobs: JobQuerySet, *, tell: operate.Tell | None = None) -> int:
    """Make done jobs ready again, without their results and checkpoints; return how many."""
    jobs, count = jobs.filter(state=State.DONE), 0
    for chunk, _ in operate.batches(jobs):
        ids = list(chunk)
        for start in range(0, len(ids), BATCH):
            count += repeated(jobs.db, partial(_rerun, jobs, ids[start : start + BATCH]))
            if tell is not None:
                tell(count)
    return count


def _rerun(jobs: JobQuerySet, ids: list[int]) -> int:
    alias = jobs.db
    dialect = sql.dialect(connections[alias])

    def change(locked: list[int]) -> int:
        locked = list(dialect.with_ids(jobs, locked).values_list("pk", flat=True))
        waits = Ticket.objects.using(alias).filter(job__in=locked, kind__in=Ticket.DEPENDENT)
        # Its dependencies may be running again too.
        waits.update(state=Ticket.State.IDLE)
        held = members.behind_cancelled(alias, locked)
        waits.filter(job__in=held).update(state=Ticket.State.PASSED)
        locked = [pk for pk in locked if pk not in held]
        for pk in locked:
            _restore_keys(Job.objects.using(alias).get(pk=pk))
        Step.objects.using(alias).filter(job__in=locked).delete()
        return operate.make_ready(dialect.with_ids(Job.objects.using(alias).all(), locked))

    with members.without_rounds(alias):
        return dialect.change_locked(jobs, ids, change)


def _restore_keys(job: Job) -> None:
    """Give a job the keys of its task or queue: those that it had were deleted when it ended."""
    alias = job._state.db
    if job.backend in adapters.registry:
        # The job belongs to another framework, such as Celery.
        return
    options = EnqueueOptions(queue=job.queue, max_attempts=1, priority=job.priority)
    if job.task:
        task = tasks.find(job.task)
        options = task_options(task, queue=job.queue, priority=job.priority, run_after=None)
    new = options.new.with_columns(metadata_text=job.metadata_text)
    gates = resolve(options.gates, new, [job.payload_text])
    tickets = Ticket.objects.using(alias)
    keyed = [kind for kind in Ticket.STAGES if kind not in Ticket.DEPENDENT]
    if not gates or tickets.filter(job=job.pk, kind__in=keyed).exists():
        return
    tickets.bulk_create(
        Ticket(job=job.pk, gate=gate, state=Ticket.State.IDLE, **values)
        for values, [gate] in keyed_tickets(gates, new, [job.payload_text])
    )
    Job.objects.using(alias).filter(pk=job.pk).update(gated=True)
