"""What a worker knows about the program that runs it, and how it reports to that program."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ..events.counters import WorkerStats


@dataclass(frozen=True, kw_only=True)
class Host:
    """`nobroker_work` passes one to its worker. The defaults suit any other program."""

    # Called once signals are listened to, before the first lease.
    on_start: Callable[[], None] | None = None
    # Called about once a second or more often; see `Parent.heartbeat`.
    on_beat: Callable[[float, bool], None] = lambda patience, retiring: None
    # Called as often, while the worker's threads make progress.
    on_progress: Callable[[], None] = lambda: None
    # Called when one of the worker's threads hangs, before that is logged and ends the run.
    on_standstill: Callable[[], None] = lambda: None
    # Called on another thread if the run is over, but the main thread doesn't return.
    on_stuck: Callable[[WorkerStats, BaseException | None], None] = lambda *end: None
    # Whether the host can replace this process. Otherwise, an interruption doesn't end it.
    is_replaceable: bool = False
    # How many workers the host runs side by side, and which of them this is.
    processes: int = 1
    process_index: int = 0
    # See `adapters.RunInfo`.
    is_first: bool = True
    is_last: Callable[[], bool] = lambda: True
    # The queue whose turn it was when the previous process was replaced.
    resumes_after: str | None = None
    # Whether a limit ends the run, after which another process is likely to go on.
    is_recycled: bool = False
