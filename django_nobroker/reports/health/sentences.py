"""Words the findings for a terminal or a monitor: one message for all findings of a kind."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from typing import Any

from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext_lazy

from ... import sql
from ..figures import number
from .findings import Finding, Kind, Level

# A message names at most N queues, tasks or jobs.
MOST_NAMED = 10

MESSAGES: dict[Kind, Any] = {
    Kind.ORM_CACHE: _(
        "An ORM cache is caching queries on the job tables, so periodic jobs may not run and "
        "results may be stale. Exclude the app 'nobroker' from that cache."
    ),
    Kind.NO_CONNECTIONS: _(
        "Jobs on %(names)s get no database connection. Allow more connections, or lower "
        "--concurrency or --processes."
    ),
    Kind.NO_HTTP_WORKER: _("No HTTP worker serves %(names)s, where jobs are due. Start one."),
    Kind.NO_WORKER: _(
        "No worker serves %(names)s, where jobs are due. Start one with manage.py nobroker_work."
    ),
    Kind.STALLED: _(
        "Jobs are due in %(names)s, but none has started, progressed or finished within MAX_WAIT."
        " To see why, open the job in the admin or run %(show)s with its ID."
    ),
    Kind.LOCKED_TOO_LONG: _(
        "SQLite's write lock has been held for longer than MAX_WAIT while jobs in %(names)s are "
        "running. If an atomic job hangs, restart its worker and give the job a time limit."
    ),
    Kind.EXPIRED_LEASE: _(
        "Jobs in %(names)s have expired leases that have not been recovered. Start a worker, or "
        "run manage.py nobroker recover."
    ),
    Kind.DEAD_BLOCKER: ngettext_lazy(
        "%(count)s blocked job is waiting for %(names)s, which died. Retry or skip each dead job.",
        "%(count)s blocked jobs are waiting for %(names)s, which died. Retry or skip each dead "
        "job.",
        "jobs",
    ),
    Kind.HUNG_HOLDER: _(
        "Other jobs are waiting for %(names)s, which made no progress within MAX_WAIT. Cancel a "
        "job that hangs, and give it a time limit. Let a long job report progress, or raise "
        "MAX_WAIT."
    ),
    Kind.UNADMITTED: _(
        "No worker is unblocking jobs in %(names)s. Start an up-to-date worker with manage.py "
        "nobroker_work."
    ),
    Kind.LATE: _(
        "Periodic jobs are late: %(names)s. Start a worker, or check the logs of running workers."
    ),
    Kind.SKIPPING: _(
        "Periodic jobs keep being skipped because their last job is unfinished: %(names)s. "
        "Inspect that job, or cancel it."
    ),
    Kind.PERIODIC_CONFLICT: _(
        "Workers have different PERIODIC settings, and only the newest applies. Give all workers "
        "of this database the same PERIODIC."
    ),
    Kind.UNSCHEDULED: _(
        "Periodic jobs are not scheduled yet: %(names)s. Start a worker for this database."
    ),
    Kind.FEW_CONNECTIONS: _(
        "The database has refused connections to %(names)s. Allow more connections, or lower "
        "--concurrency or --processes."
    ),
    Kind.AWAITING_WORKER: _(
        "No worker serves %(names)s, where jobs are due. This becomes a problem after WORKER_GRACE."
    ),
    Kind.STOPPING: _(
        "Every worker of %(names)s is stopping, so due jobs wait until another one starts."
    ),
    Kind.LOCKED: _(
        "A long transaction holds SQLite's write lock, so no worker can start another job."
    ),
    Kind.LONG_RUN: _(
        "Running for longer than MAX_WAIT without progress: %(names)s. Terminate a job that "
        "hangs. Give a long job a time limit, or let it report progress."
    ),
    Kind.FAILING_QUEUE: _(
        "The latest jobs in %(names)s have failed. To see the error, open the job in the admin or"
        " run %(show)s with its ID."
    ),
}
MESSAGES[Kind.HUNG_DEPENDENCY] = MESSAGES[Kind.HUNG_HOLDER]
MESSAGES[Kind.AWAITING_SCHEDULE] = MESSAGES[Kind.UNSCHEDULED]


def messages(findings: Iterable[Finding], level: Level, alias: str) -> list[str]:
    """Return the messages of one level, for findings that are sorted by kind."""
    found = []
    for kind, same in groupby(findings, lambda one: one.kind):
        if kind.level == level and kind in MESSAGES:
            found.append(_message([*same], alias))
        elif kind.level == level:
            found += [one.figures["error"] for one in same]
    return found


def job_names(ids: Iterable[int]) -> list[str]:
    """Return the IDs as "job 41", which nobody can mistake for a count."""
    return [_("job %s") % pk for pk in ids]


def _message(same: Sequence[Finding], alias: str) -> str:
    first = same[0]
    # The same ID is another job in the main database.
    option = "" if alias == sql.database() else f" --database {alias}"
    text: str = MESSAGES[first.kind] % {
        "names": _listed([*map(_name, same)]),
        "show": f"manage.py nobroker show{option}",
        "jobs": first.figures.get("jobs", 0),
        "count": number(first.figures.get("jobs", 0), or_more=first.figures.get("or_more", False)),
    }
    return text


def _name(one: Finding) -> str:
    if one.kind == Kind.LONG_RUN:
        return _("job %(id)s in %(queue)s") % {"id": one.job, "queue": one.queue}
    if one.kind.about == "job":
        return _("job %s") % one.job
    if one.job and one.kind in (Kind.STALLED, Kind.FAILING_QUEUE):
        return f"{one.subject} (job {one.job})"
    return one.subject


def _listed(names: Collection[str]) -> str:
    listed = ", ".join(sorted(names)[:MOST_NAMED])
    if (more := len(names) - MOST_NAMED) > 0:
        listed = _("%(names)s and %(count)d more") % {"names": listed, "count": more}
    return listed
