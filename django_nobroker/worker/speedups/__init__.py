"""Optional optimizations. The worker's guarantees do not depend on this package.

Each speed-up has a form that does nothing, for workers that run without. With all speed-ups
disabled every job still runs as promised, only later or at a lower rate.
"""

from __future__ import annotations

from ..claimed import NoPrefetch, Prefetch
from ..lanes import LaneCache, NoWatermarks, ReadEveryTime, Watermarks
from ..peers import NoPeers, Peers
from ..scans import NoWindows, TaskScans

_disabled = False


def disable() -> None:
    """Disable speed-ups for workers created after this call. For tests."""
    global _disabled
    _disabled = True


class Speedups:
    """The speed-ups of one worker."""

    def __init__(self, alias: str, concurrency: int) -> None:
        self.prefetch = NoPrefetch(concurrency) if _disabled else Prefetch(concurrency)
        self.peers = NoPeers() if _disabled else Peers()
        self.watermarks = NoWatermarks() if _disabled else Watermarks()
        self.scans = NoWindows(alias) if _disabled else TaskScans(alias)
        self.cache = ReadEveryTime if _disabled else LaneCache
        self.may_listen = not _disabled
