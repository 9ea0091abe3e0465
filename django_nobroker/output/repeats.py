"""Logs an error that keeps coming back once, and then as a count."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from ..db.clock import monotonic

logger = logging.getLogger("django_nobroker")

# Seconds between two records about the same error.
INTERVAL = 60.0
# An error that comes back after this many seconds is a new incident.
FORGET_AFTER = 600.0
# The number of different errors to remember.
MAX_ERRORS = 100


@dataclass
class _Seen:
    level: int
    text: str
    logged_at: float
    repeats: int = 0

    def log_count(self) -> None:
        now = monotonic()
        message = "%s This happened %s more time(s) in the last %.0f s."
        logger.log(self.level, message, self.text, self.repeats, now - self.logged_at)
        self.logged_at, self.repeats = now, 0


class RepeatLog:
    """The errors that one thread has logged."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}

    def log(self, key: str, level: int, message: str, *args: object) -> bool:
        """Log or count an error; return whether it was logged. Equal keys mean the same error."""
        if key in self._seen and monotonic() - self._seen[key].logged_at > FORGET_AFTER:
            self.flush()
        if (seen := self._seen.get(key)) is None:
            if len(self._seen) >= MAX_ERRORS:
                self.flush()
            self._seen[key] = _Seen(level, message % args, monotonic())
            logger.log(level, message, *args)
            return True
        seen.text = message % args
        seen.repeats += 1
        if is_due := monotonic() - seen.logged_at >= INTERVAL:
            seen.log_count()
        return is_due

    def flush(self) -> None:
        """Log the remaining counts, and forget all errors."""
        for seen in self._seen.values():
            if seen.repeats:
                seen.log_count()
        self._seen.clear()
