"""The signals and the mail for an outcome. They run the project's code, and may block."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

from .. import signals
from ..models import Job
from ..sql import Move
from ..tasks import SUPPORTED
from ..tasks.signals import is_received, is_written, log_state, send_signal
from ..transitions import moves, settle
from .deaths import logged_once, mail_admins
from .events import Event

if SUPPORTED:
    from ..tasks import results
    from ..tasks.framework import task_finished

# A name for the log, and the call that sends it.
Notification = tuple[str, Callable[[], object]]

# None stands for a lost lease.
SIGNALS: dict[Move | None, tuple[str, ...]] = {
    moves.ACK: ("job_done",),
    moves.RETRY: ("job_failed",),
    moves.BURY: ("job_failed", "job_dead"),
    None: ("lease_lost",),
}


def with_listeners(events: list[Event]) -> list[Event]:
    """Return the events that may have notifications. Most successes have none."""
    events = [one for one in events if one.move in SIGNALS]
    if signals.job_done.has_listeners(Job):
        return events
    tasks_too = SUPPORTED and (is_received(task_finished) or is_written(logging.INFO))
    return [one for one in events if one.move is not moves.ACK or (tasks_too and one.is_task)]


def read_result(event: Event) -> Any:
    """Return the task's result from its row; None if that is gone or the task has not ended."""
    job = event.job
    rows = Job.objects.using(job._state.db).filter(pk=job.id)
    ended = [row for row in rows if not event.is_lost or settle.was_cancelled(row, job)]
    return next(iter(results.read_many(ended)), None)


def notifications(
    event: Event, read: Callable[[Event], Any] = read_result
) -> Iterator[Notification]:
    """Yield the notifications to send for an event."""
    job, move = event.job, event.move
    named = {"error": event.error} if move in (moves.RETRY, moves.BURY) else {}
    for name in SIGNALS.get(move, ()):
        yield name, partial(getattr(signals, name).send_robust, Job, job=job, **named)
    if move is moves.BURY:
        yield "the email to ADMINS", partial(mail_admins, event)
    has_ended = move is moves.BURY or (move in (moves.ACK, None) and not event.is_forwarded)
    if event.is_task and has_ended and (send := _task_finished(event, read)):
        yield "task_finished", send if move is moves.ACK else partial(logged_once, event, send)


def _task_finished(event: Event, read: Callable[[Event], Any]) -> Callable[[], object] | None:
    job, result = event.job, event.task_result
    if not is_received(task_finished):
        state = "SUCCESSFUL" if event.move is moves.ACK else "FAILED"
        return None if event.is_lost else partial(log_state, task_finished, job, state)
    if event.move is moves.ACK and result is not None:
        finished_at = job.leased_at + timedelta(seconds=event.seconds)
        results.finish(result, finished_at, event.verdict.values["result"])
    elif (result := read(event)) is None:
        return None
    return partial(send_signal, task_finished, result)
