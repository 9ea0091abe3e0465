"""Sentry, if the project has set it up: each attempt is a transaction, each dead job an event."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from ...fields import seconds_between
from ...outcomes import Snooze
from ..holdings import Held

# What it costs without Sentry.
_NOTHING: AbstractContextManager[None] = nullcontext()


def attempt(held: Held) -> AbstractContextManager[None]:
    """Record what is done inside as a transaction: one attempt of a job."""
    sentry = _sentry()
    return _NOTHING if sentry is None else _attempt(sentry, held)


def capture(held: Held, error: BaseException) -> None:
    """Report the error of which a job died, in the trace of its last attempt.

    To be called just before the error is logged: where Sentry also makes events of the log, it
    drops an error that this thread has reported last.
    """
    sentry = _sentry()
    if sentry is not None:
        with _about(sentry, held):
            sentry.capture_exception(error)


def _sentry() -> Any:
    """Return the package if the project has imported and initialized it, else None."""
    found = sys.modules.get("sentry_sdk")
    # Releases before 2 do not have it.
    is_initialized = getattr(found, "is_initialized", None)
    return found if is_initialized is not None and is_initialized() else None


@contextmanager
def _attempt(sentry: Any, held: Held) -> Iterator[None]:
    snooze = None
    with _about(sentry, held), _transaction(sentry, held):
        held.sentry_trace = {
            "sentry-trace": sentry.get_traceparent(),
            "baggage": sentry.get_baggage(),
        }
        try:
            yield
        except Snooze as error:
            # That is no error, and must not look like one.
            snooze = error
    if snooze is not None:
        raise snooze


@contextmanager
def _about(sentry: Any, held: Held) -> Iterator[None]:
    """Have the events of what is done inside name a job, and belong to the trace of its attempt."""
    job = held.job
    with sentry.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        sentry.continue_trace(held.sentry_trace or {})
        scope.set_transaction_name(_name(held), source="task")
        found = {"id": str(job.id), "queue": job.queue, "task": _name(held)}
        scope.set_tags({f"job.{name}": value for name, value in found.items()})
        attempts = {"attempt": job.attempts, "max_attempts": job.max_attempts}
        scope.set_context("job", {**found, **attempts})
        yield


def _transaction(sentry: Any, held: Held) -> Any:
    job = held.job
    data = {
        "messaging.system": "django-nobroker",
        "messaging.message.id": str(job.id),
        "messaging.destination.name": job.queue,
        "messaging.message.retry.count": job.attempts - 1,
        "messaging.message.receive.latency": 1000
        * max(0.0, seconds_between(job, "available_at", "leased_at")),
    }
    operation, origin = "queue.process", "auto.queue.nobroker"
    if not hasattr(sentry, "start_transaction"):
        # From 3.0 on.
        own = {
            "sentry.op": operation,
            "sentry.origin": origin,
            "sentry.segment.name.source": "task",
        }
        return sentry.start_span(name=_name(held), attributes={**own, **data}, parent_span=None)
    span = sentry.start_transaction(op=operation, name=_name(held), source="task", origin=origin)
    for name, value in data.items():
        span.set_data(name, value)
    return span


def _name(held: Held) -> str:
    return held.job.task or held.handler.name
