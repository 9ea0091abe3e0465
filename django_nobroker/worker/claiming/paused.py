"""Which queues a worker must not lease from."""

from __future__ import annotations

import math

from ...clock import monotonic
from ...consuming.leasing import Controls, read_controls
from ...sql import Lane, formats

# The names of the paused queues are never used for longer than this many seconds.
PAUSED_MAX_AGE = 0.5


class PausedQueues:
    """The names of the paused queues, at most half a second old.

    All queues count as paused if the database belongs to another ENVIRONMENT, such as a copy of
    production on staging: see `formats`.
    """

    def __init__(self, alias: str, sooner: float = 0.0) -> None:
        self._alias = alias
        # Seconds to subtract from PAUSED_MAX_AGE, because prefetched jobs delay a pause.
        self._sooner = sooner
        self.controls = Controls()
        self.read_at = -math.inf
        # The message to log if the database does not belong to this ENVIRONMENT, else None.
        self.refusal: str | None = None

    def __contains__(self, queue: str) -> bool:
        return self.refusal is not None or queue in self.controls.paused

    @property
    def is_known(self) -> bool:
        """Whether the names have been read yet."""
        return self.read_at > -math.inf

    def renew(self, max_age: float = PAUSED_MAX_AGE) -> None:
        """Read the names again if they are too old."""
        now = monotonic()
        if now - self.read_at >= max_age:
            if not self.is_known:
                formats.claim(self._alias)
            self.controls = read_controls(self._alias)
            self.refusal = formats.refusal(self._alias, self.controls.owners)
            self.read_at = now

    def expire(self) -> None:
        """Read the names again before they are next used."""
        self.read_at -= PAUSED_MAX_AGE

    def leave_out(self, lanes: list[Lane]) -> list[Lane]:
        """Return the lanes of queues that are not paused."""
        if not lanes:
            return lanes
        has_blocked = any(lane.is_blocked for lane in lanes)
        max_age = PAUSED_MAX_AGE - self._sooner
        self.renew(0.0 if has_blocked and not self.controls.has_gates else max_age)
        if any(lane.queue in self for lane in lanes):
            # It may have been resumed, which sends no notification.
            self.renew(0.0)
        return [lane for lane in lanes if lane.queue not in self]
