"""Runs `beat_schedule` as periodic jobs.

A periodic job publishes its task as `celery beat` would, so that routing, rate limits, publish
signals and a custom `apply_async()` all apply.
"""

from __future__ import annotations

from typing import Any

from celery.beat import Scheduler
from celery.schedules import crontab, maybe_schedule, schedule

from ..models import Job
from ..outcomes import Reject
from ..tasks import calls
from .app import get_app, get_task, is_bridged, queue_of

# The only argument of such a job. The task's own arguments need not be JSON, and stay in the code.
ENTRY = "beat_schedule_entry"
CLEANUP = "celery.backend_cleanup"


def _entries() -> dict[str, Any]:
    app = get_app()
    entries = dict(app.conf.beat_schedule)
    if app.conf.result_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        entries.setdefault(CLEANUP, {"task": CLEANUP, "schedule": crontab(minute=0, hour=4)})
    return entries


def periodic() -> tuple[dict[str, Any], dict[str, Exception]]:
    """Return the entries in the form of PERIODIC, and the errors of those that cannot run."""
    app, entries, errors = get_app(), {}, {}
    for name, entry in _entries().items() if is_bridged(app) else ():
        try:
            entries[name] = {
                "task": get_task(entry["task"]).name,
                "kwargs": {ENTRY: name},
                "queue": queue_of(app, entry),
                # Otherwise the task would wait behind a backlog twice.
                "priority": 100,
                **_times(maybe_schedule(entry["schedule"], app=app)),
            }
        except Exception as error:
            errors[name] = error
    return entries, errors


def _times(when: Any) -> dict[str, Any]:
    # A subclass or a nowfun decides in code when it is due.
    if type(when) not in (schedule, crontab) or when.nowfun:
        raise ValueError("only plain intervals and crontabs without nowfun are supported")
    if type(when) is schedule:
        if when.seconds < 1 or when.seconds % 1:
            raise ValueError("the interval must be a whole number of seconds")
        return {"every": when.seconds}
    day, weekday = _field(when.day_of_month, 31), _field(when.day_of_week, 7)
    if "*" not in (day, weekday):
        # Celery requires both to match, and cron either.
        raise ValueError("day_of_month and day_of_week cannot be combined")
    minute, hour = _field(when.minute, 60), _field(when.hour, 24)
    cron = f"{minute} {hour} {day} {_field(when.month_of_year, 12)} {weekday}"
    return {"cron": cron, "timezone": str(get_app().timezone)}


def _field(values: set[int], size: int) -> str:
    return "*" if len(values) == size else ",".join(map(str, sorted(values)))


def publish(job: Job) -> None:
    """Publish the task of a periodic job, from `beat_schedule`, PERIODIC or the admin."""
    app, call = get_app(), calls.read(job.payload_text, lambda: f"payload of {job}")
    if (name := call.kwargs.get(ENTRY)) is None:
        options = {"queue": job.queue, "priority": job.priority}
        get_task(job.task).apply_async(call.args, call.kwargs, **options)
    elif entry := _entries().get(name):
        scheduler = Scheduler(app, lazy=True)
        scheduler.apply_async(scheduler.Entry(**{**entry, "name": name}, app=app), advance=False)
    else:
        raise Reject(
            f"beat_schedule has no entry {name!r} in this process. Discard {job} if the entry was "
            "removed."
        )
