"""What a process that is replaced passes on, so that the next one continues where it stopped."""

from __future__ import annotations

import json
from typing import NamedTuple

from ...db.clock import monotonic


class Handover(NamedTuple):
    """None is no limit."""

    # The queue of the interrupted job. Otherwise, its timeouts would starve the queues after it.
    queue: str
    # What is left of --max-jobs, and when --max-time is over by the monotonic clock.
    jobs: int | None
    ends_at: float | None

    @property
    def seconds(self) -> float | None:
        """What is left of --max-time."""
        return None if self.ends_at is None else max(0.0, self.ends_at - monotonic())

    @property
    def is_used_up(self) -> bool:
        """Whether a limit has been reached."""
        return 0 in (self.jobs, self.seconds)

    def dumps(self) -> str:
        """Return it as text without spaces."""
        return json.dumps(self, separators=(",", ":"))

    @classmethod
    def loads(cls, text: str) -> Handover:
        """Read the result of `dumps`."""
        return cls(*json.loads(text))
