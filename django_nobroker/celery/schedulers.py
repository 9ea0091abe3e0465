"""Adapts a scheduler of Celery's, so that any host can take it over and one entry can't stop it."""

from __future__ import annotations

import heapq
import logging
import shelve
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from types import SimpleNamespace
from typing import Any

from celery import signals
from celery.beat import PersistentScheduler, Scheduler, Service, event_t
from celery.utils.imports import load_extension_class_names, symbol_by_name
from celery.utils.time import maybe_make_aware

from .beat_records import POLL, digest, last_runs, note_runs

logger = logging.getLogger("django_nobroker")

# Seconds until an entry is asked again whether it is due, if that raised an exception.
ASK_AGAIN = 5.0


def scheduler_class(name: Any) -> Any:
    """Return the class that a value of `beat_scheduler` names."""
    return symbol_by_name(name, aliases=dict(load_extension_class_names("celery.beat_schedulers")))


class LeasedService(Service):
    """The sender of `beat_init` for a scheduler that runs under the lease."""


class _SkipsInvalidEntries:
    """Keeps one entry of `beat_schedule` from stopping all. The worker reports such entries."""

    def merge_inplace(self: Any, entries: dict[str, Any]) -> None:
        valid = {}
        for name, raw in entries.items():
            with suppress(Exception):
                self.Entry(**dict(raw, name=name, app=self.app))
                valid[name] = raw
        Scheduler.merge_inplace(self, valid)


def adapted(cls: Any) -> Any:
    """Return a scheduler class, changed for running on any host if it is one of Celery's."""
    if cls in (Scheduler, PersistentScheduler):
        cls = type(cls.__name__, (_SkipsInvalidEntries, cls), {})
    if isinstance(cls, type) and issubclass(cls, PersistentScheduler):
        # Its file would be outdated on every other host.
        in_memory = SimpleNamespace(open=lambda *args, **kwargs: shelve.Shelf({}, None, True))
        cls = type(cls.__name__, (cls,), {"persistence": in_memory})
    return cls


def send_beat_init(service: Service) -> None:
    """Send `beat_init` for a new scheduler."""
    # RedBeat's receiver polls for its lock at max_interval, 5 minutes by default. A predecessor
    # that has lost the lease during an outage releases that lock within seconds.
    scheduler = service.scheduler
    interval = scheduler.max_interval
    if has_lock := bool(getattr(scheduler, "lock_key", None)):
        scheduler.max_interval = POLL
    signals.beat_init.send(sender=service)
    if has_lock:
        scheduler.max_interval = interval


def catch_due_errors(scheduler: Any, fail: Callable[[str, Exception], None]) -> None:
    """Postpone an entry whose `is_due()` raises. Celery would stop, or only log the error."""
    original = scheduler.is_due

    def is_due(entry: Any) -> Any:
        try:
            return original(entry)
        except Exception as error:
            fail(entry.name, error)
            # Before Celery 5.7, the entry would stay on top of the heap.
            scheduler._heap = None
            return False, POLL

    def event(entry: Any) -> Any:
        try:
            due, delay = entry.is_due()
        except Exception as error:
            fail(entry.name, error)
            due, delay = False, ASK_AGAIN
        return event_t(scheduler._when(entry, 0 if due else delay) or 0, 5, entry)

    def populate_heap() -> None:
        scheduler._heap = heap = [*map(event, scheduler.schedule.values())]
        heapq.heapify(heap)

    scheduler.is_due = is_due
    if type(scheduler).populate_heap is Scheduler.populate_heap:
        scheduler.populate_heap = populate_heap


def close(scheduler: Any, *, save: bool) -> None:
    """Close a scheduler, which releases its locks, and with `save` writes its state."""
    # django-celery-beat would save its entries again when the process exits.
    if finalizer := getattr(scheduler, "_finalize", None):
        finalizer.cancel()
    if not save:
        scheduler.sync = lambda: None
    try:
        scheduler.close()
    except Exception:
        logger.warning("Celery's scheduler could not be closed.", exc_info=True)


def has_shared_state(scheduler: Any) -> bool:
    """Return whether a scheduler saves its runs where other hosts can read them."""
    is_in_memory = type(scheduler).sync is Scheduler.sync
    return not (is_in_memory or isinstance(scheduler, PersistentScheduler))


def restore(scheduler: Any) -> None:
    """Apply the recorded runs to a new scheduler, and record the entries that are new."""
    recorded = {name: rest for name, *rest in last_runs.read().values()}
    is_shared, new, first_seen = has_shared_state(scheduler), {}, {}
    for name, entry in list(scheduler.schedule.items()):
        if name not in recorded:
            if not is_shared or (name in scheduler.app.conf.beat_schedule):
                new[name] = entry.last_run_at
            continue
        text, has_run = recorded.pop(name)
        at = datetime.fromisoformat(text)
        at = at.astimezone(entry.last_run_at.tzinfo) if at.tzinfo else at
        if not is_shared:
            entry.last_run_at = at
        elif not has_run:
            first_seen[name] = at
        elif maybe_make_aware(at) > maybe_make_aware(entry.last_run_at):
            # The predecessor died between publishing this run and saving it.
            scheduler.reserve(entry).last_run_at = entry.last_run_at = at
    note_runs(new, has_run=False)
    last_runs.rows.filter(name__in=[*map(digest, recorded)]).delete()
    if first_seen:
        _count_from(first_seen, scheduler)


def _count_from(first_seen: dict[str, datetime], scheduler: Any) -> None:
    """Keep a change of holder from postponing the first run of an entry.

    django-celery-beat counts from a row's last change, and rewrites `beat_schedule` at each start.
    """
    populate_heap = scheduler.populate_heap

    def populate(*args: Any, **kwargs: Any) -> None:
        for name, entry in scheduler.schedule.items():
            if name in first_seen and not entry.total_run_count:
                entry.last_run_at = min(entry.last_run_at, first_seen[name], key=maybe_make_aware)
        populate_heap(*args, **kwargs)

    scheduler.populate_heap = populate
