"""A worker without threads: it runs one job after the other on the caller's own connection.

For a test inside its own transaction, which no other connection can see into, and for a database in
memory. While a handler runs, no lease is renewed and no time limit is kept.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from decimal import DefaultContext, setcontext
from typing import Any

from django.db import connections
from django.utils import timezone, translation

from ... import sql
from ..claimed import Ended, Held
from ..claimer import Claimer
from ..completer import Settler
from ..context import Context
from ..dispatcher import Announcer
from ..maintenance import Keeper
from ..runtime.connection import Link
from .handlers import Tasks
from .pipeline import run_attempt


class Inline:
    """Calls the claimer, the handlers and the settler one after the other."""

    def __init__(
        self,
        context: Context,
        claimer: Claimer,
        settler: Settler,
        announcer: Announcer,
        keeper: Keeper,
        link: Link,
    ) -> None:
        self._context = context
        self._holdings = context.holdings
        self._claimer = claimer
        self._settler = settler
        self._announcer = announcer
        announcer.threaded = False
        self._keeper = keeper
        self._link = link
        self._tasks = Tasks()

    def work_once(self) -> bool:
        """Lease, run and settle due jobs; return whether there were any."""
        self._keeper.beat()
        self._announce()
        claimed = self._claimer.claim()
        if self._context.handlers.import_missing():
            self._context.lanes.retry_empty()
            claimed += self._claimer.claim()
        for held in claimed:
            if not self._context.is_stopping:
                self._run(held)
        if left := self._holdings.withdraw():
            self._settler.settle_group([Ended(held) for held in left], self._link)
        return bool(claimed)

    def _run(self, held: Held) -> None:
        self._tasks.assign(held)
        if not held.begin():
            return
        # As on the threads of a worker, which know nothing of the request that a test has made.
        context = copy_context()
        context.run(translation.deactivate)
        context.run(timezone.deactivate)
        context.run(setcontext, DefaultContext.copy())
        with protect_transaction(self._link.alias):
            ended = context.run(run_attempt, held)
        group: list[Ended] = []
        self._holdings.finish(ended, group.append)
        self._settler.settle_group(group, self._link)
        self._announce()

    def _announce(self) -> None:
        if self._announcer.has_pending:
            with protect_transaction(self._link.alias):
                self._announcer.drain()


@contextmanager
def protect_transaction(alias: str) -> Iterator[None]:
    """Protect the transaction that a handler shares with a test from the handler's errors.

    What the handler wrote stays, even if it fails, as with a connection of its own. It is rolled
    back only if the transaction could not go on otherwise.
    """
    connection: Any = connections[alias]
    if not connection.in_atomic_block:
        yield
        return
    savepoint = connection.savepoint()
    yield
    if connection.needs_rollback or not sql.dialect(connection).session_is_sound(connection):
        connection.needs_rollback = False
        connection.savepoint_rollback(savepoint)
    else:
        connection.savepoint_commit(savepoint)
