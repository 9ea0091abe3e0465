"""Sentry, if the project has set it up: each attempt is a transaction, each dead job an event."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

from ..fields import seconds_between
from ..outcomes import Snooze

if TYPE_CHECKING:
    from ..models import Job


def is_on() -> bool:
    """Return whether the project has initialized Sentry."""
    return _sentry() is not None


class SentryMiddleware:
    """Records each attempt as a transaction."""

    def run(self, job: Job) -> AbstractContextManager[None]:
        return _attempt(_sentry(), job)


def capture(job: Job, error: BaseException) -> None:
    """Report the error of which a job died, in the trace of its last attempt.

    To be called just before the error is logged: where Sentry also makes events of the log, it
    drops an error that this thread has reported last.
    """
    sentry = _sentry()
    if sentry is not None:
        with _about(sentry, job):
            sentry.capture_exception(error)


def _sentry() -> Any:
    """Return the package if the project has imported and initialized it, else None."""
    found = sys.modules.get("sentry_sdk")
    # Releases before 2 do not have it.
    is_initialized = getattr(found, "is_initialized", None)
    return found if is_initialized is not None and is_initialized() else None


@contextmanager
def _attempt(sentry: Any, job: Job) -> Iterator[None]:
    snooze = None
    with _about(sentry, job), _transaction(sentry, job):
        vars(job)["sentry_trace"] = {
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
def _about(sentry: Any, job: Job) -> Iterator[None]:
    """Have the events of what is done inside name a job, and belong to the trace of its attempt."""
    with sentry.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        sentry.continue_trace(vars(job).get("sentry_trace") or {})
        scope.set_transaction_name(_name(job), source="task")
        found = {"id": str(job.id), "queue": job.queue, "task": _name(job)}
        scope.set_tags({f"job.{name}": value for name, value in found.items()})
        attempts = {"attempt": job.attempts, "max_attempts": job.max_attempts}
        scope.set_context("job", {**found, **attempts})
        yield


def _transaction(sentry: Any, job: Job) -> Any:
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
        return sentry.start_span(name=_name(job), attributes={**own, **data}, parent_span=None)
    span = sentry.start_transaction(op=operation, name=_name(job), source="task", origin=origin)
    for name, value in data.items():
        span.set_data(name, value)
    return span


def _name(job: Job) -> str:
    return job.task or job.handler_name
