"""Checkpoints under a worker, which may suspend the job at any of them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections, transaction

from ... import sql
from ...clock import monotonic
from ...exceptions import LeaseLost
from ...models import Step
from ...outcomes import Suspend
from ...steps import Checkpoints
from ..held import Held
from .atomic import lock_if_needed, write_turn

# Seconds for the worker's other threads to take SQLite's write lock, which is not fair.
HANDOVER = 0.001


class HeldCheckpoints(Checkpoints):
    """Stops the handler when the worker stops, the lease is lost or the time limit is exceeded."""

    def __init__(self, held: Held) -> None:
        super().__init__(held.job, held.options.visibility_timeout)
        self._held = held

    @contextmanager
    def atomic(self) -> Iterator[None]:
        held, connection = self._held, connections[self.alias]
        try:
            with write_turn(self.alias), transaction.atomic(using=self.alias):
                with self._suspend_if_lost():
                    lock_if_needed(connection, held)
                yield
        finally:
            held.mark_locked(False)
        if sql.dialect(connection).has_single_writer:
            time.sleep(HANDOVER)

    def save(self, step: Step) -> None:
        if self._held.aborted_by is not None:
            raise Suspend
        requested_at = monotonic()
        with self._suspend_if_lost():
            super().save(step)
        transaction.on_commit(lambda: self._held.renew(requested_at), using=self.alias)

    def committed(self, *, is_early_exit: bool = False) -> None:
        # After an early exit the handler may be returning a value that only this attempt knows.
        if self.job.stopping and not is_early_exit:
            raise Suspend

    def suspend(self, seconds: float) -> None:
        raise Suspend(seconds)

    @contextmanager
    def _suspend_if_lost(self) -> Iterator[None]:
        # A handler that caught LeaseLost and returned would be acked late, with its work undone.
        try:
            yield
        except LeaseLost:
            self._held.lose()
            raise Suspend from None
