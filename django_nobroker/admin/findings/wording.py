"""Words a finding for a page, as plain text."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext, ngettext_lazy

from ...reports.figures import HOUR, clock, duration, number, percent, rate
from ...reports.health import Finding, Kind
from ...reports.health.sentences import job_count


class Words(NamedTuple):
    """The label of a row, its main statement, and the line below that."""

    label: Any
    figure: Any
    detail: Any = ""


_WAITING = ngettext_lazy("%(count)s job is waiting", "%(count)s jobs are waiting", "jobs")
_BLOCKED = ngettext_lazy("%(count)s job is blocked", "%(count)s jobs are blocked", "jobs")
_DIED = ngettext_lazy(
    "%(count)s job died in the last week", "%(count)s jobs died in the last week", "jobs"
)
_FAILED = ngettext_lazy(
    "%(failed)s of %(all)s attempt failed (%(share)s)",
    "%(failed)s of %(all)s attempts failed (%(share)s)",
    "attempts",
)
_CONNECTIONS = _("Allow more connections, or run fewer jobs at once.")
_HUNG = _("It shows no progress. If it hangs, cancel and stop it.")
_LOCKED = _("A transaction holds SQLite’s write lock")
_UNSCHEDULED = _("No worker has scheduled it yet")

WORDS = {
    Kind.ORM_CACHE: Words(
        _("Cached"),
        _("An ORM cache is caching the job tables"),
        _("Exclude the app “nobroker” from that cache."),
    ),
    Kind.NO_CONNECTIONS: Words(
        _("No connection"), _("Its jobs get no database connection"), _CONNECTIONS
    ),
    Kind.NO_HTTP_WORKER: Words(
        _("No worker"), _WAITING, _("No HTTP worker serves this queue. Start one.")
    ),
    Kind.NO_WORKER: Words(_("No worker"), _WAITING, _("No worker serves this queue. Start one.")),
    Kind.STALLED: Words(_("Stalled"), _WAITING, _("None has started, progressed or finished.")),
    Kind.LOCKED_TOO_LONG: Words(_("Locked"), _LOCKED, _("If a job hangs, restart its worker.")),
    Kind.EXPIRED_LEASE: Words(
        _("Abandoned"), _("Jobs have expired leases"), _("Start a worker to recover them.")
    ),
    Kind.DEAD_BLOCKER: Words(
        _("Blocking"), _("Other jobs wait for this dead job"), _("Retry or skip it.")
    ),
    Kind.HUNG_HOLDER: Words(_("Hung"), _("Other jobs wait for its key"), _HUNG),
    Kind.UNADMITTED: Words(
        _("Blocked"), _("No worker is unblocking jobs"), _("Start an up-to-date worker.")
    ),
    Kind.LATE: Words(
        _("Late"), _("No worker has enqueued it"), _("Start one, or check their logs.")
    ),
    Kind.SKIPPING: Words(
        _("Skipped"), _("Its last job is unfinished"), _("Inspect or cancel that job.")
    ),
    Kind.PERIODIC_CONFLICT: Words(
        _("Conflict"),
        _("Workers have different PERIODIC settings"),
        _("Only the newest applies. Give all workers the same."),
    ),
    Kind.UNSCHEDULED: Words(_("Not scheduled"), _UNSCHEDULED, _("Start a worker.")),
    Kind.INTEGRATION: Words(_("Celery"), "%(error)s"),
    Kind.UNUSABLE: Words(_("Unusable"), "%(error)s"),
    Kind.OTHER_ENVIRONMENT: Words(_("Environment"), "%(error)s"),
    Kind.CRASHING: Words(
        _("Crashing"),
        _("Workers have died %(crashes)s times on one job"),
        _("They may be running out of memory."),
    ),
    Kind.FAILING_TASK: Words(_("Failing"), _FAILED),
    Kind.UNKNOWN_TASK: Words(
        _("Unknown task"),
        _WAITING,
        _("Workers can’t import it. Deploy its code before the jobs die."),
    ),
    Kind.LONG_WAIT: Words(_("Long wait"), _WAITING),
    Kind.FEW_CONNECTIONS: Words(
        _("Connections"), _("The database has refused connections"), _CONNECTIONS
    ),
    Kind.AWAITING_WORKER: Words(_("Waiting"), _WAITING, _("No worker has started yet.")),
    Kind.STOPPING: Words(_("Waiting"), _WAITING, _("Every worker of this queue is stopping.")),
    Kind.HUNG_DEPENDENCY: Words(_("Hung"), _("Other jobs depend on it"), _HUNG),
    Kind.LOCKED: Words(_("Locked"), _LOCKED, _("No worker can start another job.")),
    Kind.LONG_RUN: Words(_("Long run"), _("It has no time limit"), _HUNG),
    Kind.FAILING_QUEUE: Words(_("Failing"), _("The latest jobs have failed")),
    Kind.FREQUENT_FAILURES: Words(_("Failing"), _FAILED),
    Kind.AWAITING_DEPLOY: Words(
        _("Unknown task"), _WAITING, _("Workers can’t import it. This is normal during a deploy.")
    ),
    Kind.AWAITING_SCHEDULE: Words(_("Waiting"), _UNSCHEDULED),
    Kind.BACKLOG: Words(_("Backlog"), _WAITING),
    Kind.PAUSED_TASK: Words(_("Paused"), _BLOCKED),
    Kind.THROTTLED_TASK: Words(_("Throttled"), _BLOCKED, _("Runs %(limit)s at a time.")),
    Kind.PAUSED_QUEUE: Words(_("Paused"), _WAITING),
    Kind.PAUSED_KEY: Words(_("Paused"), _BLOCKED),
    Kind.THROTTLED_KEY: Words(_("Throttled"), _BLOCKED, _("Its count is lowered to %(limit)s.")),
    Kind.PAUSED_SCHEDULE: Words(_("Paused"), _("It enqueues no jobs")),
    Kind.DEAD_LETTERS: Words(_("Dead letters"), _DIED),
    Kind.SLOWER: Words(_("Slower"), _("Median run time rose from %(before)s to %(after)s")),
    Kind.POLLING: Words(_("Polling"), _("%(failed)s of %(all)s attempts asked for a retry")),
}
SUBJECTS = {
    "database": _("Database"),
    "worker": _("Worker"),
    "queue": _("Queue"),
    "task": _("Task"),
    "key": _("Key"),
    "schedule": _("Periodic job"),
}


def words(one: Finding, now: datetime) -> Words:
    """Return the texts of a finding, with its figures filled in."""
    figures, (label, figure, detail) = one.figures, WORDS[one.kind]
    params = figures | {"count": job_count(one)}
    if attempts := figures.get("attempts"):
        failed = figures["failed"]
        params |= {"failed": number(failed), "all": number(attempts)}
        params["share"] = percent(failed / attempts)
    if one.kind == Kind.SLOWER:
        params["before"] = duration(figures["seconds_before"])
        params["after"] = duration(figures["seconds"])
    details = [detail % params]
    if one.kind in (Kind.BACKLOG, Kind.LONG_WAIT):
        details.append(_outlook(figures))
    if is_dormant(one):
        details.append(str(_("No failures in the last hour.")))
    if figures.get("by"):
        text = _("Set by %s.") if one.kind == Kind.THROTTLED_TASK else _("It was paused by %s.")
        details.append(text % figures["by"])
    if figures.get("until"):
        details.append(
            _("It resumes at %s.") % _time(datetime.fromisoformat(figures["until"]), now)
        )
    return Words(str(label), figure % params, " ".join(details).strip())


def is_dormant(one: Finding) -> bool:
    """Return whether a task last failed over an hour ago, and is yet to show that it works."""
    return one.kind == Kind.FAILING_TASK and one.figures.get("failed_last_hour") == 0


def when(one: Finding, now: datetime) -> tuple[str, str]:
    """Return the time of a finding, and how long ago that is."""
    if (time := one.since) is None:
        return "", ""
    if one.figures.get("began") == "earlier":
        return str(_("for a day or more") if one.task else _("for an hour or more")), ""
    text = _("since about %s") if one.figures.get("began") == "hour" else _("since %s")
    if one.kind == Kind.DEAD_LETTERS:
        # The first of them may be from an earlier incident.
        text, time = _("latest %s"), datetime.fromisoformat(one.figures["last"])
    age = _minutes((now - time).total_seconds())
    return text % _time(time, now), _("%(time)s ago") % {"time": age}


def _outlook(figures: Mapping[str, Any]) -> str:
    if running := figures.get("running"):
        return ngettext(
            "%(count)s job has been running for %(time)s.",
            "%(count)s jobs have been running for %(time)s or longer.",
            running,
        ) % {"count": number(running), "time": _minutes(figures["running_seconds"])}
    if (per_minute := figures["per_minute"]) is None:
        return str(_("It is too early for an estimate."))
    if not per_minute:
        return str(_("No job has finished lately."))
    params = {"time": _minutes(60 * figures["jobs"] / per_minute), "rate": rate(per_minute)}
    if figures["or_more"]:
        return _("At least %(time)s of work, at %(rate)s jobs a minute.") % params
    return _("About %(time)s of work, at %(rate)s jobs a minute.") % params


def _time(time: datetime, now: datetime) -> str:
    local = timezone.localtime(time)
    is_today = local.date() == timezone.localdate(now)
    return clock(time) if is_today else date_format(local, "M j, H:i")


def _minutes(seconds: float) -> str:
    return _("%d min") % max(1, round(seconds / 60)) if seconds < HOUR else duration(seconds)
