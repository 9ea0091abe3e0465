"""Names the jobs that an action also changes, because they wait for those that it applies to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from django.db.models import Q
from django.utils.translation import ngettext

from ..models import UNFINISHED, Job, JobQuerySet, Ticket
from ..models.membership import Among
from ..reports.formatting import number
from ..transitions import dependants
from .display import cells

# A confirmation names up to N tasks.
MOST_NAMED = 5


def doomed(jobs: JobQuerySet, gates: Collection[str] | None = None) -> Counter[str]:
    """Count, by task, the other jobs that are cancelled if these can no longer succeed."""
    gates = dependants.gates_after(jobs) if gates is None else gates
    found: Counter[str] = Counter()
    for ids in dependants.downstream(jobs.db, gates, [Ticket.Kind.AFTER]):
        others = set(ids) - set(jobs.filter(Among(ids)).values_list("pk", flat=True))
        found += _by_task(jobs.db, others, state__in=UNFINISHED)
    return found


def revived(alias: str, gates: Collection[str]) -> Counter[str]:
    """Count, by task, the jobs behind these gates that a dependency has cancelled."""
    return _by_task(alias, dependants.find_cancelled(alias, gates, Q()))


def will_cancel(tasks: Counter[str]) -> str:
    """Return the sentence for a confirmation, or "" if there are no such jobs."""
    text = ngettext(
        "This also cancels %(count)s dependent job: %(tasks)s.",
        "This also cancels %(count)s dependent jobs: %(tasks)s.",
        tasks.total(),
    )
    return _sentence(text, tasks)


def will_revive(tasks: Counter[str]) -> str:
    """Like `will_cancel`."""
    text = ngettext(
        "This also revives %(count)s cancelled job once nothing else holds it: %(tasks)s.",
        "This also revives %(count)s cancelled jobs once nothing else holds them: %(tasks)s.",
        tasks.total(),
    )
    return _sentence(text, tasks)


def were_cancelled(count: int) -> str:
    """Return the words for the result and the log, without a full stop."""
    text = ngettext(
        "%s dependent job is cancelled too", "%s dependent jobs are cancelled too", count
    )
    return text % number(count)


def _by_task(alias: str, ids: Collection[int], **filters: object) -> Counter[str]:
    rows = Job.objects.using(alias).filter(Among(ids), **filters).values_list("task", "queue")
    return Counter(cells.task_or_handler(task, queue) or queue for task, queue in rows)


def _sentence(text: str, tasks: Counter[str]) -> str:
    named = [f"{name} ({number(count)})" for name, count in tasks.most_common(MOST_NAMED)]
    named += ["…"] if len(tasks) > MOST_NAMED else []
    return text % {"count": number(tasks.total()), "tasks": ", ".join(named)} if tasks else ""
