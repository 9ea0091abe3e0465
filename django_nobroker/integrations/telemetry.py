"""Finds, silences and flushes Sentry and OpenTelemetry, and records enqueues as spans.

Neither is imported unless the project has done so. Attempts are recorded in `middleware`.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ..models import Job

# Seconds for which an exit waits until events and spans are sent.
FLUSH_WITHIN = 2.0
# The modules that write jobs, and those whose variables hold the parameters of such a statement.
WRITERS = ("django_nobroker.sql", "django_nobroker.transitions")
SQL_CALLERS = ("django_nobroker.", "django.db.", "sentry_sdk.", "psycopg", "MySQLdb", "pymysql")


def is_on() -> bool:
    """Return whether the project has set an OpenTelemetry tracer provider."""
    # Packages import the API without being asked to. The SDK may be another vendor's.
    if "opentelemetry.trace" not in sys.modules:
        return False
    import opentelemetry.trace as api

    return not isinstance(api.get_tracer_provider(), api.ProxyTracerProvider)


def sentry() -> Any:
    """Return sentry_sdk if the project has initialized version 2 or later, else None.

    From then on, its events omit the parameters of the queue's statements.
    """
    sdk = sys.modules.get("sentry_sdk")
    if not (sdk and hasattr(sdk, "is_initialized") and sdk.is_initialized()):
        return None
    _add_processor(sdk)
    return sdk


@cache
def _add_processor(sdk: Any) -> None:
    sdk.scope.add_global_event_processor(_omit_parameters)


def _omit_parameters(event: dict[str, Any], hint: Any) -> Any:
    """Remove the parameters of our SQL: they are the payloads, errors and results of any job."""
    crumbs = event.get("breadcrumbs")
    for crumb in crumbs.get("values", ()) if isinstance(crumbs, dict) else ():
        if crumb.get("category") == "query" and "nobroker_" in str(crumb.get("message")):
            crumb["data"] = {}
    spans = event.get("spans")
    for span in spans if isinstance(spans, list) else ():
        if "nobroker_" in str(span.get("description")):
            span.get("data", {}).pop("db.params", None)
    errors = event.get("exception")
    frames = [
        frame
        for error in (errors.get("values", ()) if isinstance(errors, dict) else ())
        for frame in (error.get("stacktrace") or {}).get("frames", ())
    ]
    if any(str(frame.get("module")).startswith(WRITERS) for frame in frames):
        for frame in frames:
            if str(frame.get("module")).startswith(SQL_CALLERS):
                frame.pop("vars", None)
    return event


def omit_stack(event: dict[str, Any], hint: Any) -> Any:
    """Keep Sentry's attach_stacktrace from adding the caller's variables to an event."""
    # The SDK adds a stack after the processors have run, unless the event seems to have one.
    if "type" not in event and "exception" not in event:
        event.setdefault("threads", {"values": []})
    return event


def streams_spans(sdk: Any) -> bool:
    """Return whether Sentry sends single spans, not transactions. Version 3 always does."""
    if not hasattr(sdk, "start_transaction"):
        return True
    is_enabled = getattr(sdk.tracing_utils, "has_span_streaming_enabled", None)
    return bool(is_enabled and is_enabled(sdk.get_client().options))


@contextmanager
def silence() -> Iterator[None]:
    """Record no spans or stacks in the block. Each of a worker's polls would be a trace."""
    with ExitStack() as stack:
        library = sys.modules.get("opentelemetry.instrumentation.utils")
        stack.enter_context(getattr(library, "suppress_instrumentation", nullcontext)())
        if sdk := sentry():
            scope = stack.enter_context(sdk.new_scope())
            # The worker's variables hold the outcomes that it is saving.
            scope.add_event_processor(omit_stack)
        if sdk and streams_spans(sdk):
            # The children of an unsampled span are dropped, whatever traces_sampler says.
            with suppress(AttributeError, TypeError):
                unsampled = getattr(sdk.traces, "NoOpSpan", None) or sdk.traces.NoOpStreamedSpan
                stack.enter_context(unsampled(scope=scope))
        yield


def flush() -> None:
    """Send pending events and spans. For exits that skip the SDKs' atexit handlers."""
    calls = [sdk.flush] if (sdk := sentry()) else []
    if is_on():
        from opentelemetry.trace import get_tracer_provider

        calls.append(getattr(get_tracer_provider(), "force_flush", None))
    # On threads, because exporters retry for longer than any timeout that they are given.
    threads = [threading.Thread(target=call, daemon=True) for call in calls]
    until = time.monotonic() + FLUSH_WITHIN
    # The process may have run out of threads.
    with suppress(RuntimeError):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))


def flush_metrics_and_logs() -> None:
    """Send what OpenTelemetry's own atexit functions would, in a fork that doesn't run them."""
    # The module is private before OpenTelemetry 1.46.
    logs = "logs" if "opentelemetry.logs" in sys.modules else "_logs"
    for module, name in (("metrics", "get_meter_provider"), (logs, "get_logger_provider")):
        if api := sys.modules.get(f"opentelemetry.{module}"):
            getattr(getattr(api, name)(), "force_flush", lambda: None)()


def send(queue: str, write: Callable[[str | None], list[Job]]) -> list[Job]:
    """Record an enqueue as a span: call `write` with its traceparent, and return the new jobs."""
    from opentelemetry.trace import SpanKind
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    with span("send", queue, kind=SpanKind.PRODUCER) as current:
        # Bypass the project's propagators, because this one reads the value back.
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
