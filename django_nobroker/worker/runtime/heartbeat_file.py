"""The file of --heartbeat-file, whose modification time shows a probe that the worker is alive."""

from __future__ import annotations

import logging
import os

from ...db.clock import monotonic

logger = logging.getLogger("django_nobroker")

# Seconds between two touches.
INTERVAL = 2.0


class HeartbeatFile:
    """Does nothing without a path."""

    def __init__(self, path: str | os.PathLike[str] | None) -> None:
        # Absolute, because a job may change the working directory.
        self._path = None if path is None else os.path.abspath(path)
        self._due_at = 0.0
        self._is_failing = False

    def touch(self) -> None:
        """Create the file or update its time. Raises OSError."""
        if self._path is not None:
            with open(self._path, "ab"):
                os.utime(self._path)

    def beat(self) -> None:
        """Touch the file if that is due. Log only the first of consecutive failures."""
        if monotonic() < self._due_at:
            return
        self._due_at = monotonic() + INTERVAL
        was_failing, self._is_failing = self._is_failing, False
        try:
            self.touch()
        except OSError as error:
            self._is_failing = True
            if not was_failing:
                logger.warning(
                    "The --heartbeat-file cannot be written: %s. Jobs will keep running, but the "
                    "liveness probe will fail.",
                    error,
                )
