"""Deletes the checkpoints and messages of jobs that were just deleted.

It waits for the commit. A running step holds its handler's locks and then writes its row, so a view
that had deleted that row, and went on to one of those locks, would deadlock. `consuming.cleanups`
finds whatever this misses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from django.db import connections, transaction

from .. import compat, log, sql
from ..models import Message, Step
from ..models.job import job_subquery
from ..values.chunks import chunked

CHUNK = 2000


def after_commit(alias: str, work: Callable[[], None]) -> None:
    """Call a function once the caller holds no locks. In a TestCase, call it at once."""
    connection = connections[alias]
    if compat.in_test_case(connection):
        work()
    elif connection.in_atomic_block or connection.get_autocommit():
        # Not the function itself: Django logs a failure by a name that a partial lacks.
        transaction.on_commit(lambda: work(), using=alias, robust=True)


def delete_later(alias: str, ids: Collection[int]) -> None:
    """Call `delete` after the commit."""
    # A job that deletes itself and then fails comes back as a dead letter: see `own_end`.
    own = {member.job.id for member in log.own_jobs()}
    if others := [pk for pk in ids if pk not in own]:
        after_commit(alias, partial(delete, alias, others))


def delete(alias: str, ids: Collection[int]) -> None:
    """Delete the checkpoints and messages of those of these jobs that are gone."""
    connection = connections[alias]
    for model in (Step, Message):
        rows = model._default_manager.using(alias).filter(job__in=ids)
        gone = [pk for pk, job in rows.values_list("pk", job_subquery("id")) if job is None]
        for chunk in chunked(gone, CHUNK):
            sql.dialect(connection).delete_rows(connection, model, chunk)
