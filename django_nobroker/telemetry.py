"""OpenTelemetry, where the project has set it up: a span for each enqueue and each attempt.

The context of the first travels in the row of the job, so that both are in one trace.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .models import Job


def is_on() -> bool:
    """Return whether the project has chosen where spans go."""
    # Packages import the API without being asked to. The SDK may be another vendor's.
    if "opentelemetry.trace" not in sys.modules:
        return False
    import opentelemetry.trace as api

    return not isinstance(api.get_tracer_provider(), api.ProxyTracerProvider)


def silence() -> AbstractContextManager[None]:
    """Let no library record what is done inside.

    For the polls of a worker: outside of any span, each statement would be a trace of its own.
    """
    library = sys.modules.get("opentelemetry.instrumentation.utils")
    silenced: AbstractContextManager[None] = getattr(
        library, "suppress_instrumentation", nullcontext
    )()
    return silenced


def send(queue: str, write: Callable[[str | None], list[Job]]) -> list[Job]:
    """Record an enqueue as a span: call `write` with its traceparent, and return the new jobs."""
    from opentelemetry.trace import SpanKind
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    with span("send", queue, kind=SpanKind.PRODUCER) as current:
        # Not by the project's own propagators: it is read by this one.
        headers: dict[str, str] = {}
        TraceContextTextMapPropagator().inject(headers)
        jobs = write(headers.get("traceparent"))
        if len(jobs) > 1:
            current.set_attribute("messaging.batch.message_count", len(jobs))
        elif jobs[0].id is not None:
            current.set_attribute("messaging.message.id", str(jobs[0].id))
        return jobs


def span(operation: str, queue: str, **options: Any) -> Any:
    """Begin a span, named and described by OpenTelemetry's conventions for messaging."""
    from opentelemetry.trace import get_tracer

    attributes = {
        "messaging.system": "django-nobroker",
        "messaging.destination.name": queue,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        **options.pop("attributes", {}),
    }
    tracer = get_tracer("django_nobroker")
    return tracer.start_as_current_span(f"{operation} {queue}", attributes=attributes, **options)
