"""Reports how attempts ended. One `Event` feeds the log, tracing, signals, mail and counters.

Whoever commits an outcome reports it: a worker, the HTTP API, `nobroker recover` or a `Queue`. A
worker calls `record` at once and sends the `notifications` on another thread; all others call
`report`, which does both.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..transitions.settle import Settlement
from .base import Event
from .counters import Counters, count_now
from .log import contained, record
from .notify import notifications

__all__ = ["Counters", "Event", "report", "report_and_count"]


def report(events: Iterable[Event]) -> None:
    """Log committed outcomes, and send their signals and mail on this thread."""
    for event in events:
        record([event])
        with contained(event.job, Exception):
            for _, send in notifications(event):
                with contained(event.job, Exception):
                    send()


def report_and_count(outcomes: Sequence[Settlement], error: BaseException | None = None) -> None:
    """Report committed outcomes, and add them to the charts, in a process without a `Counters`."""
    events = [Event(outcome.job, outcome, error) for outcome in outcomes]
    report(events)
    count_now(events)
