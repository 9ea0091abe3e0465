"""Runs a plain `beat_schedule` as periodic jobs. Anything else needs the `scheduler`.

A periodic job publishes its task as `celery beat` would, so that routing, rate limits, publish
signals and a custom `apply_async()` all apply.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from functools import partial
from itertools import groupby
from typing import Any

from celery import Celery, signals
from celery.beat import PersistentScheduler, Scheduler, Service
from celery.schedules import crontab, schedule

from ..exceptions import QueueError
from ..models import Job
from ..outcomes import Reject, Skip
from ..tasks import calls
from ..tasks.periodic import columns_of
from ..values.recurrence import checked_name
from . import beat_records, outbox, scheduler, schedulers
from .app import app_with_tasks, get_app, get_task, is_bridged, queue_of
from .continuations import Continuation

# The only argument of such a job. The task's own arguments need not be JSON, and stay in the code.
ENTRY = "beat_schedule_entry"
CLEANUP = "celery.backend_cleanup"
# The environment variable in which a supervisor passes its entries' times to its workers.
TIMES_VARIABLE = "NOBROKER_BEAT_TIMES"
# Its size in bytes, beyond which a process may fail to start.
LARGEST_VARIABLE = 100_000


def entries(app: Celery) -> dict[str, Any]:
    """Return `beat_schedule`, with the entry that Celery adds to it."""
    found = dict(app.conf.beat_schedule)
    if app.conf.result_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        found.setdefault(CLEANUP, {"task": CLEANUP, "schedule": crontab(minute=0, hour=4)})
    return found


def has_own_scheduler(app: Celery) -> bool:
    """Return whether `beat_scheduler` names anything but one of Celery's own."""
    try:
        cls = schedulers.scheduler_class(app.conf.beat_scheduler)
    except Exception:
        return True  # Running it reports the error.
    return cls not in (PersistentScheduler, Scheduler)


def needs_scheduler() -> bool:
    """Return whether the project's schedules must be run by Celery's scheduler."""
    return _plan()[0] is None


def periodic() -> tuple[dict[str, Any], dict[str, Exception]]:
    """Return the entries in the form of PERIODIC, and the errors of those that cannot run."""
    found, errors = _plan()
    return found or {}, errors


@contextmanager
def sharing_times(periodic: Mapping[str, Any]) -> Iterator[None]:
    """Give child processes this process's times, which an entry may have chosen at import."""
    times = {
        name: {key: entry[key] for key in entry.keys() & {"every", "cron", "timezone"}}
        for name, entry in periodic.items()
    }
    if len(text := json.dumps(times)) <= LARGEST_VARIABLE:
        os.environ[TIMES_VARIABLE] = text
    try:
        yield
    finally:
        os.environ.pop(TIMES_VARIABLE, None)


def log_invalid_entries() -> list[str]:
    """Log the entries of `beat_schedule` that cannot run, and return their names."""
    for name, error in (errors := periodic()[1]).items():
        beat_records.log_failure(name, error)
    return list(errors)


def _plan() -> tuple[dict[str, Any] | None, dict[str, Exception]]:
    app = app_with_tasks()
    if not is_bridged(app):
        return {}, {}
    # A custom scheduler may have its own format for entries.
    if has_own_scheduler(app):
        return None, {}
    found, errors, shared = {}, {}, json.loads(os.environ.get(TIMES_VARIABLE, "{}"))
    for name, entry in entries(app).items():
        try:
            found[name] = _as_periodic(app, name, entry, shared.get(name))
        except Exception as error:
            errors[name] = error
    # A receiver may add entries, or set up the monitoring of schedules.
    has_receivers = len(signals.beat_init.receivers) > 1
    return None if has_receivers or None in found.values() else found, errors


def _as_periodic(app: Celery, name: str, raw: dict[str, Any], shared: Any) -> dict[str, Any] | None:
    """Return an entry in the form of PERIODIC, or None if that would change when it runs."""
    entry = Scheduler.Entry(**{**raw, "name": name, "app": app})
    if not (entry.task and hasattr(entry.schedule, "is_due")):
        raise ValueError("it needs a 'task' and a 'schedule'")
    times = _times(app, entry.schedule)
    if times is None or entry.task not in app.tasks:
        return None
    # Without the priority, the task would wait behind a backlog twice.
    found = {"task": entry.task, "kwargs": {ENTRY: name}, "priority": 100, **(shared or times)}
    try:
        columns_of(found, checked_name(name))
    except QueueError:
        return None
    return {**found, "queue": queue_of(app, raw)}


def _times(app: Celery, when: Any) -> dict[str, Any] | None:
    # A subclass or a nowfun decides in code when it is due.
    if type(when) not in (schedule, crontab) or when.nowfun:
        return None
    if type(when) is schedule:
        return {"every": when.seconds}
    day, weekday = _field(when.day_of_month, 31), _field(when.day_of_week, 7)
    if "*" not in (day, weekday):
        return None  # Celery requires both to match, and cron either.
    minute, hour = _field(when.minute, 60), _field(when.hour, 24)
    cron = f"{minute} {hour} {day} {_field(when.month_of_year, 12)} {weekday}"
    return {"cron": cron, "timezone": str(app.timezone)}


def _field(values: set[int], size: int) -> str:
    if len(values) == size:
        return "*"
    parts = []
    for _, pairs in groupby(enumerate(sorted(values)), lambda pair: pair[1] - pair[0]):
        run = [str(value) for _, value in pairs]
        parts += [f"{run[0]}-{run[-1]}"] if len(run) > 2 else run
    return ",".join(parts)


def publish(job: Job) -> None:
    """Publish the task of a periodic job, from `beat_schedule`, PERIODIC or the admin."""
    app, call = get_app(), calls.read(job.payload_text, lambda: f"payload of {job}")
    name, continuation = call.kwargs.get(ENTRY), Continuation(job)
    job.only_published = True
    with outbox.holding(continuation.messages.append):
        if name is None:
            options = {"queue": job.queue, "priority": job.priority}
            get_task(job.task).apply_async(call.args, call.kwargs, **options)
        else:
            _apply_entry(app, name, job)
    if name is not None:
        # A scheduler that takes over must not repeat this slot.
        continuation.records.append(partial(beat_records.note_runs, {name: app.now()}))
    continuation.attach()


def _apply_entry(app: Celery, name: str, job: Job) -> None:
    if (raw := entries(app).get(name)) is None:
        raise Reject(
            f"beat_schedule has no entry {name!r} in this process. Discard {job} if the entry was "
            "removed."
        )
    if job.scheduled_for and beat_records.is_running():
        # A celery beat with another --scheduler, or a worker with newer settings, runs it.
        raise Skip(expired=False)
    publisher = _Publisher(app, lazy=True)
    entry = publisher.Entry(**{**raw, "name": name, "app": app})
    entry.options = {key: copy(value) for key, value in entry.options.items()}
    publisher.apply_entry(entry)
    if publisher.error is not None:
        beat_records.note_failures([name])
        raise publisher.error


class _Publisher(Scheduler):
    """Keeps the error that `apply_entry` only logs. Sentry's monitors hook into that method."""

    error: Exception | None = None

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as error:
            self.error = error


def on_beat_init(sender: Service, **kwargs: Any) -> None:
    """Keep a `celery beat` process from running what the workers run."""
    if is_bridged(sender.app):
        scheduler.join_lease(sender, workers_run_it=needs_scheduler())
