"""Backs off after a round has failed, so that jobs without gates are still claimed."""

from __future__ import annotations

import logging

from django.db import Error, InterfaceError, OperationalError, connections

from ... import sql
from ...db.clock import monotonic
from ...output.repeats import RepeatLog
from ...sql.refusals import reason

logger = logging.getLogger("django_nobroker")

# Seconds without rounds after one has failed: doubled each time, and at least FAILURE_REST times as
# long as it took, because the same thread claims jobs.
FIRST_REST, DOUBLINGS = 0.1, 6
FAILURE_REST, LONGEST_REST = 5, 30.0


class Failures:
    """The consecutive failures of one process's rounds."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._errors = RepeatLog()
        self.count = 0
        # No round runs before this time, by the monotonic clock.
        self.retry_at = 0.0

    def add(self, error: Exception, seconds: float) -> None:
        """Record and log a round that has failed after `seconds`."""
        dialect = sql.dialect(connections[self._alias])
        if isinstance(error, Error) and dialect.has_single_writer and dialect.is_conflict(error):
            # No claim would succeed either.
            return
        self.count += 1
        rest = FIRST_REST * 2 ** min(self.count - 1, DOUBLINGS)
        # A single broken connection or deadlock is no fault of the round.
        if self.count > 1 or not isinstance(error, InterfaceError | OperationalError):
            rest = max(rest, min(FAILURE_REST * seconds, LONGEST_REST))
            message, why = "Blocked jobs could not be admitted: %s. Retrying.", reason(error)
            if isinstance(error, Error):
                self._errors.log(why, logging.ERROR, message, why)
            else:
                logger.error(message, why, exc_info=error)
        self.retry_at = monotonic() + rest

    def note_success(self) -> None:
        """Record that a step has ended without an error."""
        self.count = 0
