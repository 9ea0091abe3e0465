"""Which findings a user may see.

The health check reads whole tables, but a project's ModelAdmins may hide pages or rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from django.db.models import QuerySet

from ...models import DeadLetter, Job, QueueControl, Schedule, State, WorkerProcess
from ...models.membership import Among
from ...reports.health import Finding, Kind
from ...reports.health.tasks import count_dead
from ...reports.jobs.states import stored_as
from ..display import cells
from ..navigation import Bar

# If jobs are hidden, a user sees the queues and tasks of the newest N visible jobs.
RECENT_JOBS = 1000


def visible(bar: Bar, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings that the user may see, without any details that are hidden."""
    found = _with_letters(bar, list(findings))
    if bar.visible(QueueControl, "queuecontrol_changelist") is None:
        found = [
            replace(one, queue="") for one in found if one.subject != one.queue or not one.queue
        ]
    found = _listed(bar, WorkerProcess, found, "worker")
    found = _listed(bar, Schedule, found, "schedule")
    jobs = bar.visible(Job, "job_changelist")
    if jobs is None:
        return [replace(one, task="", job=None) for one in found if one.kind.about != "job"]
    # If the database is unusable, that is the only finding, and no job can be read.
    if jobs.query.where and any(one.kind != Kind.UNUSABLE for one in found):
        return list(_among(jobs, found))
    return found


def _listed(bar: Bar, model: Any, found: list[Finding], about: str) -> list[Finding]:
    """Drop the findings about workers or schedules that their own list doesn't show."""
    rows = bar.visible(model, f"{model._meta.model_name}_changelist")
    names = [one.name for one in found if one.kind.about == about]
    if not names or (rows is not None and not rows.query.where):
        return found
    shown = () if rows is None else rows.in_bulk(names)
    return [one for one in found if one.kind.about != about or one.name in shown]


def _with_letters(bar: Bar, found: list[Finding]) -> list[Finding]:
    """Count the dead letters again if their list hides some."""
    letters = bar.visible(DeadLetter, "deadletter_groups")
    others = [one for one in found if one.kind != Kind.DEAD_LETTERS]
    if letters is None or len(others) == len(found):
        return others
    is_whole = letters.query.where == DeadLetter.objects.filter(stored_as([State.DEAD])).query.where
    return found if is_whole else others + count_dead(letters)


def _among(jobs: QuerySet[Job], found: list[Finding]) -> Iterator[Finding]:
    """Yield the findings about these jobs, their queues and their tasks."""
    newest = jobs.order_by("-pk").values_list("pk", "task", "queue")
    rows = [*newest.filter(Among([one.job for one in found if one.job])), *newest[:RECENT_JOBS]]
    ids, queues = {row[0] for row in rows}, {row[2] for row in rows}
    tasks = {cells.task_or_handler(task, queue) for _pk, task, queue in rows}
    for one in found:
        shown = replace(
            one,
            queue=one.queue if one.queue in queues else "",
            task=one.task if one.task in tasks else "",
            job=one.job if one.job in ids else None,
        )
        # Keys and the messages of other frameworks may name anything.
        if (
            shown.subject == one.subject
            and one.kind.about != "key"
            and one.kind != Kind.INTEGRATION
        ):
            yield shown
