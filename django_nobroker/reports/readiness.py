"""Finds waiting jobs that this release could not run, before it is deployed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db.models import Case, Count, Min, When

from .. import tasks
from ..exceptions import NotATask, QueueError, SerializationError, UnknownTask
from ..integrations import adapters
from ..models import UNFINISHED, Job, JobQuerySet, Ticket
from ..policies import policy_of
from ..tasks import calls, typed
from ..transitions.gates.keys import gate_name

if TYPE_CHECKING:
    from ..tasks.framework import Task

CHUNK = 1000


@dataclass(slots=True)
class Unrunnable:
    """Jobs of one task in one queue that this release could not run, and why."""

    queue: str
    task: str
    reason: str
    # The lowest id, and the number of jobs.
    first: int
    count: int


def unrunnable(alias: str) -> Iterator[Unrunnable]:
    """Find the waiting jobs whose task is gone, or whose arguments do not fit it.

    Reads every payload of the tasks that exist, a thousand at a time.
    """
    waiting = Job.objects.using(alias).filter(state__in=UNFINISHED).exclude(task="").order_by()
    adapter = Case(When(backend__startswith=adapters.PREFIX, then="backend"))
    groups = waiting.values_list("queue", "task", adapter).annotate(Count("pk"), Min("pk"))
    for queue, path, backend, count, first in groups.order_by("queue", "task"):
        try:
            if adapters.find(path, backend or ""):
                continue
            task = tasks.find(path)
        except (NotATask, UnknownTask) as error:
            yield Unrunnable(queue, path, str(error), first, count)
        else:
            yield from _misfits(waiting.filter(queue=queue, task=path), queue, path, task)
            if reason := _split_key(alias, path, task):
                yield Unrunnable(queue, path, reason, first, count)


def _split_key(alias: str, path: str, task: Task[..., Any]) -> str | None:
    """Return a warning if a renamed task's jobs would no longer share its default key."""
    gates = policy_of(task.func).gates
    if path == task.module_path or gates is None:
        return None
    for kind, options in (("limit", gates.limits), ("rate", gates.rates)):
        used = Ticket.objects.using(alias).filter(gate=gate_name(kind, path))
        if any(option.key is None for option in options) and used.exists():
            return (
                f"The task is now {task.module_path}, which changes the default key of its {kind}, "
                f"so old and new jobs would each get the whole {kind}. Keep the old key with "
                f'{kind.title()}(..., key="{path}").'
            )
    return None


def _misfits(
    jobs: JobQuerySet, queue: str, path: str, task: Task[..., Any]
) -> Iterator[Unrunnable]:
    """Return the jobs of a task whose arguments do not fit, grouped by the reason."""
    found: dict[str, Unrunnable] = {}
    after = 0
    while batch := list(_next(jobs, after)):
        after = batch[-1][0]
        for pk, text in batch:
            reason = _misfit(text, task)
            if reason is not None:
                known = found.setdefault(reason, Unrunnable(queue, path, reason, pk, 0))
                known.count += 1
    yield from found.values()


def _next(jobs: JobQuerySet, after: int) -> Iterator[tuple[int, str]]:
    rows = jobs.filter(pk__gt=after).order_by("pk").values_list("pk", "payload_text")
    yield from rows[:CHUNK]


def _misfit(text: str, task: Task[..., Any]) -> str | None:
    try:
        call = calls.read(text, lambda: "the payload")
        tasks.signature_of(task).bind(*call.args, **call.kwargs)
        typed.load(task, call.args, call.kwargs)
    except (QueueError, SerializationError, TypeError) as error:
        return str(error)
    return None
