"""Words the findings for a terminal or a monitor: one message for all findings of a kind."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext, ngettext_lazy

from ... import sql
from ..figures import duration, number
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
    Kind.CRASHING: _(
        "Workers keep dying while they run %(names)s. Check whether they run out of memory, and "
        "pause the task or cancel the job."
    ),
    Kind.FAILING_TASK: _(
        "Failing: %(names)s. To see the error, run %(show)s with the job's ID. To stop a task, "
        "run manage.py nobroker pause --task with its name. For a handler, pause its queue."
    ),
    Kind.UNKNOWN_TASK: _(
        "Workers can't import %(names)s. Deploy the code, or cancel the jobs. They die after "
        "UNKNOWN_GRACE."
    ),
    Kind.LONG_WAIT: _(
        "Jobs have waited for longer than MAX_WAIT in %(names)s. Add workers, or slow a task with"
        " manage.py nobroker throttle."
    ),
    Kind.FREQUENT_FAILURES: _("Many attempts fail in %(names)s. See their errors in the admin."),
    Kind.AWAITING_DEPLOY: _("Workers can't import %(names)s. This is normal during a deploy."),
    Kind.BACKLOG: _("Backlog in %(names)s."),
    Kind.PAUSED_TASK: _("Paused tasks: %(names)s."),
    Kind.THROTTLED_TASK: _("Throttled tasks: %(names)s."),
    Kind.PAUSED_QUEUE: _("Paused queues: %(names)s."),
    Kind.PAUSED_KEY: _("Paused keys: %(names)s."),
    Kind.THROTTLED_KEY: _("Keys with a lowered count: %(names)s."),
    Kind.PAUSED_SCHEDULE: _("Paused periodic jobs: %(names)s."),
    Kind.DEAD_LETTERS: _(
        "Dead letters of the last week: %(names)s. List them with manage.py nobroker dlq."
    ),
    Kind.SLOWER: _("Slower than before: %(names)s."),
    Kind.POLLING: _("Polling with Retry: %(names)s."),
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


def job_count(one: Finding) -> str:
    """Return the number of jobs in a finding, with a plus sign if there may be more."""
    return number(one.figures.get("jobs", 0), or_more=one.figures.get("or_more", False))


def _message(same: Sequence[Finding], alias: str) -> str:
    first = same[0]
    # The same ID is another job in the main database.
    option = "" if alias == sql.database() else f" --database {alias}"
    text: str = MESSAGES[first.kind] % {
        "names": _listed([*map(_name, same)]),
        "show": f"manage.py nobroker show{option}",
        "jobs": first.figures.get("jobs", 0),
        "count": job_count(first),
    }
    if first.kind.about == "job" and (tasks := {one.task for one in same if one.task}):
        text += " " + ngettext("Task: %s.", "Tasks: %s.", len(tasks)) % _listed(tasks)
    return text


def _name(one: Finding) -> str:
    if one.kind == Kind.LONG_RUN:
        return _("job %(id)s in %(queue)s") % {"id": one.job, "queue": one.queue}
    if one.kind.about == "job":
        return _("job %s") % one.job
    details = ", ".join(_details(one))
    return f"{one.subject} ({details})" if details else one.subject


def _details(one: Finding) -> Iterator[str]:
    kind, figures = one.kind, one.figures
    if kind in (Kind.FAILING_TASK, Kind.FREQUENT_FAILURES):
        yield _("%(failed)d of %(attempts)d attempts") % figures
    if kind == Kind.SLOWER:
        times = {"now": duration(figures["seconds"]), "was": duration(figures["seconds_before"])}
        yield _("%(now)s, was %(was)s") % times
    if figures.get("jobs") and (
        kind.level == Level.NOTE or kind in (Kind.LONG_WAIT, Kind.UNKNOWN_TASK)
    ):
        yield ngettext("%s job", "%s jobs", figures["jobs"]) % job_count(one)
    if one.task and kind in (Kind.BACKLOG, Kind.LONG_WAIT):
        yield _("mostly %s") % one.task
    if one.job and kind in (Kind.STALLED, Kind.FAILING_QUEUE, Kind.FAILING_TASK, Kind.CRASHING):
        yield _("job %s") % one.job


def _listed(names: Collection[str]) -> str:
    listed = ", ".join(sorted(names)[:MOST_NAMED])
    if (more := len(names) - MOST_NAMED) > 0:
        listed = _("%(names)s and %(count)d more") % {"names": listed, "count": more}
    return listed
