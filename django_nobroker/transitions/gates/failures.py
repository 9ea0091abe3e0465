"""Backs off after a round has failed, so that jobs without gates are still claimed."""

from __future__ import annotations

import logging

from django.db import Error, InterfaceError, OperationalError, connections

from ... import sql
from ...db.clock import monotonic
from ...output.repeats import RepeatLog
from ...sql.refusals import reason

logger = logging.getLogger("django_nobroker")

# Seconds to wait after a failed round. The wait doubles with each failure. It is also at least
# FAILURE_REST times the round's duration, because the thread claims no jobs during a round.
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
            # SQLite is locked. Claims would fail too, so backing off gains nothing.
            return
        self.count += 1
        rest = FIRST_REST * 2 ** min(self.count - 1, DOUBLINGS)
        # A first broken connection or deadlock is probably temporary, so it isn't logged.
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
