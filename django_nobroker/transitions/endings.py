"""The one step through which every job ends: done, dead, cancelled or deleted.

Whatever must follow from an ending is written by `ended`, in the same transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections, transaction

from .. import sql
from ..integrations import adapters
from ..models import Job, JobQuerySet, State
from . import on_dead
from .moves import ending


def cancel(jobs: JobQuerySet, ids: Sequence[int], **values: Any) -> int:
    """Cancel a batch that `Dialect.change_locked` has locked; return how many jobs."""
    count = sql.dialect(connections[jobs.db]).update(jobs, ids, ending(State.CANCELLED) | values)
    ended(jobs.db, State.CANCELLED, ids)
    if count and adapters.registry:
        transaction.on_commit(lambda: _tell_adapters(jobs.db, ids), using=jobs.db, robust=True)
    return count


def _tell_adapters(alias: str, ids: Sequence[int]) -> None:
    jobs = sql.dialect(connections[alias]).with_ids(Job.objects.using(alias), ids)
    for backend, adapter in adapters.registry.items():
        adapter.cancelled(jobs.filter(backend=backend, state=State.CANCELLED))


def delete(jobs: JobQuerySet, ids: Sequence[int]) -> int:
    """Delete a batch that `Dialect.change_locked` has locked; return how many jobs."""
    count = sql.dialect(connections[jobs.db]).delete(jobs, ids)
    ended(jobs.db, None, ids)
    return count


def ended(alias: str, state: State | None, ids: Sequence[int], held: Sequence[Job] = ()) -> None:
    """Write the consequences of jobs having reached `state`, or None if they were deleted.

    `held` has the instances if the jobs were leased and are being settled.
    """
    if state == State.DEAD:
        on_dead.enqueue_hooks(alias, held)
