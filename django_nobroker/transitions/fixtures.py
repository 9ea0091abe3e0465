"""Keeps `loaddata` from reusing the IDs of deleted jobs that the loaded rows still refer to.

A database continues after the highest ID in the job table. A new job with the ID of a deleted one
would inherit its tickets and checkpoints.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from django.db import connections, transaction

from .. import sql
from ..db.clock import Now
from ..models import Job, State, Step, Ticket

# The highest ID that rows being loaded refer to, by database alias.
_highest: dict[str, int] = {}


def note_loaded(instance: Job | Step | Ticket, raw: bool, using: str, **kwargs: Any) -> None:
    """Receive `post_save`, and reserve the IDs that a row from a fixture refers to."""
    if not raw:
        return
    if isinstance(instance, Ticket):
        # The gate of a job's parents is named after that job.
        is_named = instance.gate.partition(":")[0] in Ticket.DEPENDENT and instance.key.isdecimal()
        pk = max(instance.job or 0, int(instance.key) if is_named else 0)
    else:
        pk = instance.job_id if isinstance(instance, Step) else instance.merged_into
    if pk:
        _highest[using] = max(pk, _highest.get(using, 0))
        # After the commit, because loaddata resets the sequence just before it.
        transaction.on_commit(partial(_reserve, using), using=using)


def _reserve(alias: str) -> None:
    """Move the sequence on by inserting a job with the highest ID, which nobody else sees."""
    pk, jobs = _highest.pop(alias, 0), Job.objects.using(alias).all()
    if not pk or jobs.filter(pk__gte=pk).exists():
        return
    connection = connections[alias]
    dialect = sql.dialect(connection)
    with transaction.atomic(using=alias):
        jobs.bulk_create([Job(pk=pk, payload_text="null", state=State.DONE, finished_at=Now())])
        dialect.reset_sequence(connection)
        dialect.delete(jobs, [pk])
