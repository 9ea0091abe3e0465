"""Keeps a job blocked whose due time the project writes with Django's own methods.

A blocked job is one with a due time in the far future, so a plain UPDATE would let it run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections, transaction
from django.db.models import Q, QuerySet

from .. import sql
from ..models import BLOCKED_TIME, Job, JobQuerySet, State
from ..models.membership import Among
from ..values.chunks import chunked
from .gates import inbox

CHUNK = 500
_IS_BLOCKED = Q(state=State.READY, available_at__gte=BLOCKED_TIME)


def update_due_times(jobs: JobQuerySet, values: dict[str, Any]) -> int:
    """Return `QuerySet.update()` of these jobs with these values, which include a due time."""
    blocked = jobs.filter(_IS_BLOCKED).order_by()
    # As in Django's update().
    blocked.query.select_for_update = False
    ids = sorted(set(blocked.values_list("pk", flat=True)))
    with keeping_blocked(jobs.db, ids):
        # A job that is blocked only after the query above is left as it is.
        return QuerySet.update(jobs.filter(~_IS_BLOCKED | Q(Among(ids))), **values)


@contextmanager
def keeping_blocked(alias: str, ids: list[int]) -> Iterator[None]:
    """Lock these jobs. After the block, those that were blocked wait at their gates again."""
    if not ids:
        yield
        return
    connection = connections[alias]
    dialect = sql.dialect(connection)
    candidates = Job.objects.using(alias).filter(_IS_BLOCKED)
    blocked: list[int] = []

    def note(locked: list[int]) -> int:
        blocked.extend(dialect.with_ids(candidates, locked).values_list("pk", flat=True))
        return 0

    with transaction.atomic(using=alias):
        dialect.take_write_lock(connection)
        for chunk in chunked(ids, CHUNK):
            dialect.change_locked(candidates, chunk, note, reads_other_jobs=False)
        yield
        for chunk in chunked(blocked, CHUNK):
            inbox.block_again(alias, chunk)
