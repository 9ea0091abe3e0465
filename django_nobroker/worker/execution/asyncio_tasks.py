"""Ends what an async handler leaves running: at the end of its attempt, and at the worker's exit.

A remembered call never outlives its attempt. Other asyncio tasks are cancelled only at the exit,
because a client that jobs share may have started them, and only after `worker_stopped`, whose
receivers may flush that client.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from ...db.clock import monotonic
from ...output.logs import about, ignoring_handler_errors
from ..jobs.claimed import ClaimedJob, LeaseState

logger = logging.getLogger("django_nobroker")

# Seconds that a failed attempt waits for the asyncio tasks that it has started.
FAILED_WAIT = 30.0
# Seconds that a stopping worker waits for the asyncio tasks that its jobs have left behind.
EXIT_WAIT = 3.0
# Seconds that it then waits for those that the receivers of `worker_stopped` have started.
FLUSH_WAIT = 10.0
# Seconds that cancelled calls and tasks get to clean up.
CLEANUP_WAIT = 0.5
# Seconds between a failed attempt's checks of whether the worker is stopping.
STOP_CHECK = 0.5
# The waits of an attempt end this many seconds before its time limit.
LIMIT_MARGIN = 0.5

_started: ContextVar[WeakSet[asyncio.Task[Any]]] = ContextVar("nobroker_started_tasks")


def begin_attempt(claimed: ClaimedJob) -> None:
    """Collect the tasks that the current task starts from now on, and those that they start."""
    started: WeakSet[asyncio.Task[Any]] = WeakSet()
    claimed.started_tasks = started
    _started.set(started)


def note_task(task: asyncio.Task[Any]) -> None:
    """Count a new task as part of the current attempt, if there is one."""
    if (started := _started.get(None)) is not None:
        started.add(task)


async def end_attempt(claimed: ClaimedJob, error: BaseException | None) -> None:
    """Wait for remembered calls, cancel those that remain, and then wait for the other tasks.

    `error` is what the handler has raised. Without the waits, the next attempt would pay for the
    other calls of a failed gather() again, and overlap with them.
    """
    checkpoints = claimed.job.checkpoints
    assert checkpoints is not None
    checkpoints.refuse_calls()
    was_stopped = claimed.aborted_by is not None or claimed.lease is LeaseState.LOST
    must_wait = error is not None and not was_stopped
    try:
        try:
            if must_wait and (count := checkpoints.calls_under_way):
                message = "%s raised %s. Waiting for %s remembered call(s) that are under way."
                job = claimed.job
                with ignoring_handler_errors():
                    logger.info(message, job, type(error).__name__, count, extra=about(job))
                await checkpoints.wait_for_calls(_seconds_left(claimed))
        finally:
            if checkpoints.calls_under_way:
                await checkpoints.cancel_calls(CLEANUP_WAIT)
        # A suspension is no failure, and it may be for a stop that must not be delayed.
        has_failed = issubclass(type(error), Exception) or checkpoints.refusal is not None
        if must_wait and has_failed:
            await _wait_for_tasks(claimed)
    except asyncio.CancelledError:
        # A time limit or a stop only ends the wait. It must not turn a Reject into a retry.
        claimed.has_ended_by_itself = not was_stopped


async def _wait_for_tasks(claimed: ClaimedJob) -> None:
    """Wait for the attempt's tasks, except those of functions that have outlasted such a wait.

    Otherwise, during an outage, each job that leaves an endless task would idle its slot. Such a
    function is marked as *lasting*. The mark is removed if the task that earned it ends after all,
    or if a later one ends within the wait that was skipped. If the wait is skipped, or a stop cuts
    it short, the retry is delayed by the rest, so that it doesn't overlap with the tasks.
    """
    lasting = claimed.handler.lasting_functions
    skipped = lasting.copy()
    seconds = min(FAILED_WAIT, _seconds_left(claimed))
    # An attempt that has used most of its time limit can't tell whether a task is endless.
    is_full_wait = seconds >= min(FAILED_WAIT, claimed.own_time)
    ends_at = full_wait_ends_at = monotonic() + seconds
    # They may start more.
    while tasks := [task for task in _running(claimed) if name_of(task) not in skipped]:
        if claimed.is_worker_told_to_stop:
            # A worker that is killed during the wait would lose the attempt's outcome.
            ends_at = min(ends_at, monotonic() + EXIT_WAIT)
        if monotonic() >= ends_at:
            break
        await asyncio.wait(tasks, timeout=min(ends_at - monotonic(), STOP_CHECK))
    remaining = _running(claimed)
    for task in remaining:
        name = name_of(task)
        if name in skipped:
            _unmark_if_it_ends(task, lasting, by=ends_at)
        elif is_full_wait:
            lasting.add(name)
            _unmark_if_it_ends(task, lasting, by=math.inf)
    if remaining:
        claimed.least_delay = full_wait_ends_at - monotonic()
        _warn_of_overlap(claimed, remaining)


def _running(claimed: ClaimedJob) -> list[asyncio.Task[Any]]:
    return [task for task in claimed.started_tasks if not task.done()]


def _unmark_if_it_ends(task: asyncio.Task[Any], lasting: set[str], *, by: float) -> None:
    """Remove a task's function from `lasting` if the task ends by itself before a time."""
    name = name_of(task)
    # Collecting an abandoned task closes its coroutine, which may wake the task and so end it.
    uncollected = WeakSet([task])

    def note_end(ended: asyncio.Task[Any]) -> None:
        if ended in uncollected and not ended.cancelled() and monotonic() < by:
            lasting.discard(name)

    task.add_done_callback(note_end)


def _warn_of_overlap(claimed: ClaimedJob, tasks: Iterable[asyncio.Task[Any]]) -> None:
    with ignoring_handler_errors():
        logger.warning(
            "%s: its attempt has ended, but these asyncio tasks still run, and may overlap with "
            "the next attempt: %s. Await or cancel them in %s.",
            claimed.job,
            _names(tasks),
            claimed.handler.name,
            extra=about(claimed.job),
        )


def _seconds_left(claimed: ClaimedJob) -> float:
    return (claimed.time_limit or math.inf) - claimed.own_time - LIMIT_MARGIN


async def wait_at_exit(seconds: float, handlers: Iterable[asyncio.Task[Any] | None]) -> None:
    """Wait up to `seconds` for the tasks that jobs have left on this loop."""
    ends_at = monotonic() + seconds
    while (tasks := _left_behind(handlers)) and monotonic() < ends_at:
        await asyncio.wait(tasks, timeout=ends_at - monotonic())


async def cancel_at_exit(handlers: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel the tasks that jobs have left on this loop, and give them a moment to clean up."""
    tasks = _left_behind(handlers)
    if not tasks:
        return
    with ignoring_handler_errors():
        logger.warning(
            "Cancelling %s asyncio task(s) that jobs have left running: %s. Await a task in its "
            "job if it must finish.",
            len(tasks),
            _names(tasks),
        )
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks, timeout=CLEANUP_WAIT)


def _left_behind(handlers: Iterable[asyncio.Task[Any] | None]) -> set[asyncio.Task[Any]]:
    """Return the loop's other tasks, except the `handlers` of jobs that the shutdown reports."""
    return asyncio.all_tasks() - {asyncio.current_task(), *handlers}


def _names(tasks: Iterable[asyncio.Task[Any]]) -> str:
    return ", ".join(sorted({name_of(task) for task in tasks}))


def name_of(task: asyncio.Task[Any]) -> str:
    """Return the name of a task's function. Its repr() may hold secrets."""
    return getattr(task.get_coro(), "__qualname__", "unnamed")
