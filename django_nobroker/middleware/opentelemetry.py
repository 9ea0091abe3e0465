"""OpenTelemetry, where the project has set it up: a span for each enqueue and each attempt.

The context of the first travels in the row of the job, so that both are in one trace.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from ..exceptions import Interrupted
from ..failures import Failure
from ..outcomes import Snooze
from ..telemetry import span

if TYPE_CHECKING:
    from ..models import Job


class OpenTelemetryMiddleware:
    """Records each attempt as a child of the span that enqueued its job, and links the two."""

    @contextmanager
    def run(self, job: Job) -> Iterator[None]:
        with _process(job) as current:
            try:
                yield
            except Exception as error:
                if not isinstance(error, Snooze | Interrupted):
                    _record_error(current, error)
                raise


def _process(job: Job) -> Any:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, SpanKind, get_current_span
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers = {"traceparent": (job.holds("traceparent") and job.traceparent) or ""}
    parent = TraceContextTextMapPropagator().extract(headers, Context())
    sender = get_current_span(parent).get_span_context()
    return span(
        "process",
        job.queue,
        context=parent,
        kind=SpanKind.CONSUMER,
        links=[Link(sender)] if sender.is_valid else [],
        attributes={
            "messaging.message.id": str(job.id),
            "code.function.name": job.task or job.handler_name,
            "django_nobroker.attempt": job.attempts,
        },
        record_exception=False,
        set_status_on_exception=False,
    )


def _record_error(current: Any, error: BaseException) -> None:
    from opentelemetry.trace import StatusCode

    failure = Failure.of(error)
    current.set_attribute("error.type", failure.error_class)
    current.set_status(StatusCode.ERROR, failure.message)
    with suppress(Exception):
        current.record_exception(error)
