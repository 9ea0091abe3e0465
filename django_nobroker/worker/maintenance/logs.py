"""Saves what jobs have logged, in batches, and apart from their transactions and outcomes."""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from functools import partial

from django.db import Error

from ...clock import monotonic
from ...output.repeats import RepeatLog
from ...sql import refusals
from ...sql.optional_tables import is_inaccessible, savepoint_if_atomic
from ...sql.shared import parts
from ...transitions import logs
from ..connections.own import STATEMENT_ERRORS, Unreachable, WorkerConnection
from ..context import Context
from ..job_logs import Row, size_of
from .base import BUDGET, MaintenanceTask

# Seconds that the lines of a running job wait, because each save rewrites its whole log.
SAVE_AFTER = 5.0
# The bytes in one statement, which MySQL limits.
MAX_BYTES = 512 * 1024


class SaveLogs(MaintenanceTask):
    """Runs at every tick. It sends no query unless a job has logged something."""

    activity = "saving the logs of jobs"
    any_environment = True

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        super().__init__(context, db)
        self._problems = RepeatLog()
        self._dropped = 0

    @property
    def interval(self) -> float:
        return 0.0

    def run(self) -> None:
        try:
            self._save(SAVE_AFTER, monotonic() + BUDGET)
        except Unreachable:
            # Perhaps only this table is locked. Leave time for the other tasks.
            self.due_at = monotonic() + SAVE_AFTER
            raise

    def finish(self) -> None:
        """Save all lines, also of jobs that are still running."""
        self.db.activity = self.activity
        with suppress(Unreachable):
            self._save(0.0, math.inf)

    def _save(self, age: float, until: float) -> None:
        buffer = self.context.logs
        if buffer.dropped > self._dropped:
            self._dropped = buffer.dropped
            self._warn("too many were waiting to be saved")
        rows = buffer.unsaved(age)
        for batch in parts(rows, list(map(size_of, rows)), MAX_BYTES):
            self.db.run(partial(self._write, batch))
            buffer.discard(batch)
            if monotonic() > until:
                return

    def _write(self, rows: list[Row]) -> None:
        try:
            with savepoint_if_atomic(self.context.alias):
                logs.save(self.context.alias, rows)
        except Error as error:
            # After an outage they are saved again. These errors would only repeat.
            if not (isinstance(error, STATEMENT_ERRORS) or is_inaccessible(error)):
                raise
            self._warn(refusals.reason(error))

    def _warn(self, reason: str) -> None:
        message = "The logs of some jobs were dropped (%s). The jobs are not affected."
        self._problems.log(reason, logging.WARNING, message, reason)
