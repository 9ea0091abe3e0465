"""Shows each attempt of a job to OpenTelemetry and Sentry, where the project has set them up."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from ... import telemetry
from ...failures import Failure
from ...outcomes import Snooze
from ..holdings import Held
from ..reporting import sentry
from ..verdicts import is_interruption


def is_possible() -> bool:
    """Return whether the project has imported one of them. To ask costs less than an attempt()."""
    return "sentry_sdk" in sys.modules or "opentelemetry.trace" in sys.modules


def attempt(held: Held) -> AbstractContextManager[None]:
    """Record what is done inside as one attempt of a job."""
    # The claimer loads the column only where spans are recorded. To look there first is quicker.
    if held.job.holds("traceparent") and telemetry.is_on():
        return _span(held)
    return sentry.attempt(held)


@contextmanager
def _span(held: Held) -> Iterator[None]:
    """Record an attempt as a child of the span that enqueued its job, and linked to it."""
    from opentelemetry.context import Context, attach, detach
    from opentelemetry.trace import Link, SpanKind, get_current_span
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    job = held.job
    headers = {"traceparent": job.traceparent or ""}
    # In place of the context in which the job was leased. Without a span if another program wrote
    # something else there.
    token = attach(TraceContextTextMapPropagator().extract(headers, Context()))
    sender = get_current_span().get_span_context()
    span = telemetry.span(
        "process",
        job.queue,
        kind=SpanKind.CONSUMER,
        links=[Link(sender)] if sender.is_valid else [],
        attributes={
            "messaging.message.id": str(job.id),
            "code.function.name": job.task or held.handler.name,
            "django_nobroker.attempt": job.attempts,
        },
        record_exception=False,
        set_status_on_exception=False,
    )
    error: BaseException | None = None
    try:
        with span as current:
            try:
                with sentry.attempt(held):
                    yield
            except BaseException as raised:
                error = raised
                raise
            finally:
                _record_error(current, held, held.final_error(error))
    finally:
        detach(token)


def _record_error(span: Any, held: Held, error: BaseException | None) -> None:
    """Mark the span of a failed attempt. To snooze or to be interrupted is no failure."""
    if error is None or isinstance(error, Snooze) or is_interruption(held, error):
        return
    from opentelemetry.trace import StatusCode

    failure = Failure.of(error)
    span.set_attribute("error.type", failure.error_class)
    span.set_status(StatusCode.ERROR, failure.message)
    # An exception of the handler's own may raise when it is asked for its text.
    with suppress(Exception):
        span.record_exception(error)
