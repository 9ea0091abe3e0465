"""Names the jobs that an action also changes, because they wait for those that it applies to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from django.db.models import Q
from django.utils.translation import ngettext

from ..models import Job, JobQuerySet, State, Ticket
from ..models.membership import Among
from ..reports.formatting import number
from ..transitions import dependants
from .display import cells

# A confirmation names up to N tasks.
MOST_NAMED = 5


def doomed(jobs: JobQuerySet) -> int:
    """Count the other jobs that are cancelled if these can no longer succeed."""
    return _waiting(jobs, dependants.gates_after(jobs), [Ticket.Kind.AFTER]).total()


def consequences(jobs: JobQuerySet, *, dooms: bool, gates: Collection[str] | None = None) -> str:
    """Return what a confirmation says about the jobs that wait for these, or "".

    With `dooms`, those that need them to succeed are cancelled. All others go on without them.
    """
    gates = dependants.gates_after(jobs) if gates is None else gates
    cancelled = _waiting(jobs, gates, [Ticket.Kind.AFTER]) if dooms else Counter()
    started = _waiting(jobs, gates, Ticket.DEPENDENT) - cancelled
    will_cancel = ngettext(
        "This also cancels %(count)s dependent job: %(tasks)s.",
        "This also cancels %(count)s dependent jobs: %(tasks)s.",
        cancelled.total(),
    )
    will_start = ngettext(
        "%(count)s waiting job will start once nothing else holds it: %(tasks)s.",
        "%(count)s waiting jobs will start once nothing else holds them: %(tasks)s.",
        started.total(),
    )
    return f"{_sentence(will_cancel, cancelled)} {_sentence(will_start, started)}".strip()


def _waiting(jobs: JobQuerySet, gates: Collection[str], kinds: Collection[str]) -> Counter[str]:
    """Count, by task, the other jobs that wait behind these gates, directly or not."""
    others: set[int] = set()
    found: Counter[str] = Counter()
    for ids in dependants.downstream(jobs.db, gates, kinds):
        # A job with several parents may be in several chunks.
        new = set(ids) - others - set(jobs.filter(Among(ids)).values_list("pk", flat=True))
        others |= new
        found += _by_task(jobs.db, new, state=State.READY)
    return found


def stay_cancelled(jobs: JobQuerySet) -> str:
    """Name the jobs that were cancelled along with these, and that a retry of these leaves."""
    gates = dependants.gates_after(jobs.filter(state=State.CANCELLED))
    if not (ids := dependants.find_cancelled(jobs.db, gates, Q())):
        return ""
    tasks = _by_task(jobs.db, ids - set(jobs.filter(Among(ids)).values_list("pk", flat=True)))
    text = ngettext(
        "%(count)s dependent job stays cancelled unless you retry it too: %(tasks)s.",
        "%(count)s dependent jobs stay cancelled unless you retry them too: %(tasks)s.",
        tasks.total(),
    )
    return _sentence(text, tasks)


def will_revive(alias: str, ids: Collection[int]) -> str:
    """Return the sentence for a confirmation, or "" if there are no such jobs."""
    tasks = _by_task(alias, ids)
    text = ngettext(
        "This also revives %(count)s cancelled job once nothing else holds it: %(tasks)s.",
        "This also revives %(count)s cancelled jobs once nothing else holds them: %(tasks)s.",
        tasks.total(),
    )
    return _sentence(text, tasks)


def were_cancelled(count: int) -> str:
    """Return the words for the result and the log, without a full stop."""
    text = ngettext(
        "A worker will cancel %s dependent job", "A worker will cancel %s dependent jobs", count
    )
    return text % number(count)


def _by_task(alias: str, ids: Collection[int], **filters: object) -> Counter[str]:
    rows = Job.objects.using(alias).filter(Among(ids), **filters).values_list("task", "queue")
    return Counter(cells.task_or_handler(task, queue) or queue for task, queue in rows)


def _sentence(text: str, tasks: Counter[str]) -> str:
    largest = sorted(tasks, key=lambda name: (-tasks[name], name))[:MOST_NAMED]
    named = [f"{name} ({number(tasks[name])})" for name in largest]
    named += ["…"] if len(tasks) > MOST_NAMED else []
    return text % {"count": number(tasks.total()), "tasks": ", ".join(named)} if tasks else ""
