"""What the connections need to know of a running attempt. `jobs.scope` provides it."""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from .managed_thread import ThreadConnections
    from .waiting import WaitClock

T = TypeVar("T")


class AttemptThread(Protocol):
    """One thread, while it works for an attempt."""

    clock: WaitClock
    # The connections of the thread that runs the attempt. This one may be an executor's instead.
    runner_connections: ThreadConnections

    def raise_pending(self) -> None:
        """Raise the exception that is to interrupt the attempt, if there is one."""

    def execute(self, caller: FrameType, execute: Callable[..., T], *args: Any) -> T:
        """Send a statement so that it can be interrupted."""
