"""Keeps blocked jobs from being admitted while they are cancelled or deleted, page by page.

Rounds go on meanwhile, and treat these jobs as if their rows were locked. The ids are stored in
tickets that expire, so a process that dies halfway leaves nothing stuck.
"""

from __future__ import annotations

import json
import secrets
import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import lru_cache, partial
from types import TracebackType

from django.db import Error, connections

from ... import compat, sql
from ...db.clock import Ahead, monotonic
from ...models import Batch, JobQuerySet, State, Ticket
from ...values.chunks import chunked
from ..conflicts import retry_on_conflict
from . import markers
from .changes import Entry

# Seconds for which jobs are withheld after the last sign of progress.
WITHHOLD_FOR = 30.0
IDS_PER_TICKET = 10_000
# Seconds between two pages if there is only one writer: the others poll for SQLite's lock.
PAUSE = 0.025


class Withholding:
    """Withholds the jobs that are added to it until its `with` block ends."""

    def __init__(self, alias: str, on_progress: Callable[[int], None] | None = None) -> None:
        self.alias = alias
        # Seconds for which the jobs stay withheld after the block.
        self.linger = 0.0
        self._on_progress = on_progress
        self._ids: list[int] = []
        self._renewed_at = monotonic()

    def __enter__(self) -> Withholding:
        return self

    def __exit__(self, kind: object, error: object, traceback: TracebackType | None) -> None:
        if self._ids and not isinstance(error, Error):
            self._set_end(Ahead(self.linger))

    def add(self, jobs: JobQuerySet) -> None:
        """Withhold those of these jobs that are blocked."""
        blocked, last = jobs.blocked().order_by("pk").values_list("pk", flat=True), 0
        while ids := list(blocked.filter(pk__gt=last)[:IDS_PER_TICKET]):
            self.add_ids(ids)
            last = ids[-1]

    def add_ids(self, ids: Sequence[int]) -> None:
        """Withhold the jobs with these ids for as long as they are blocked."""
        connection = connections[self.alias]
        for some in chunked(sorted(set(ids)), IDS_PER_TICKET):
            if compat.in_transaction(connection):
                # Rounds would not see a ticket before the commit.
                sql.dialect(connection).lock_jobs(connection, some)
            else:
                self._store(secrets.token_hex(16), json.dumps(_bounds(some)))

    def add_members(self, batch: Batch) -> None:
        """Withhold the blocked members of a batch at once, without reading their ids."""
        if compat.in_transaction(connections[self.alias]):
            self.add(batch.jobs)
        else:
            self._store(batch.gate, None)

    def _store(self, name: str, text: str | None) -> None:
        ticket = markers.for_jobs(name, text, Ahead(WITHHOLD_FOR))
        retry_on_conflict(self.alias, partial(ticket.save, using=self.alias))
        self._ids.append(ticket.pk)
        self._renew()

    def on_progress(self, count: int) -> None:
        """Extend the markers, pause for SQLite's other writers, and call the caller's callback."""
        self._renew()
        if self._ids and sql.dialect(connections[self.alias]).has_single_writer:
            time.sleep(PAUSE)
        if self._on_progress is not None:
            self._on_progress(count)

    def _renew(self) -> None:
        if self._ids and monotonic() - self._renewed_at > WITHHOLD_FOR / 3:
            self._renewed_at = monotonic()
            self._set_end(Ahead(WITHHOLD_FOR))

    def _set_end(self, end: object) -> None:
        tickets = Ticket.objects.using(self.alias).filter(pk__in=self._ids)
        retry_on_conflict(self.alias, partial(tickets.update, check_at=end))


def withheld(alias: str, names: Collection[str], entries: Iterable[Entry]) -> set[int]:
    """Return the ids of those of these jobs that the markers with these names withhold."""
    stored = [_read_bounds(alias, name) for name in names]
    return {
        entry.id
        for entry in entries
        if names and entry.state == State.READY and entry.is_blocked
        if any(bisect_right(bounds, entry.id) % 2 for bounds in stored)
        or any(one.gate in names for one in entry.of_kind(Ticket.Kind.MEMBER))
    }


def _bounds(ids: Iterable[int]) -> list[int]:
    """Return the start and the end of each range of consecutive ids."""
    bounds: list[int] = []
    for pk in ids:
        if bounds[-1:] == [pk]:
            bounds[-1] += 1
        else:
            bounds += pk, pk + 1
    return bounds


@lru_cache(maxsize=256)
def _read_bounds(alias: str, name: str) -> list[int]:
    return list(json.loads(markers.read_text(alias, name) or "[]"))
