"""Failing jobs: those that await a retry after an error.

No index covers them. Candidates are the delayed jobs and the jobs of the latest failed attempts,
which stay few however large the backlog is.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db.models import Q

from ..clock import Now
from ..indexes import WrittenOut
from ..models import PARKED, Attempt, Job, State

# A requeued job keeps its last error until it runs, but has 0 attempts.
HAS_FAILED = Q(attempts__gt=0) | Q(unknown_since__isnull=False)


class Match(NamedTuple):
    """A condition that selects jobs, and whether the scan limit was reached."""

    condition: Q
    is_cut: bool = False


def failing(alias: str, most: int | None = None, *, needs_error_class: bool = True) -> Match:
    """Return which jobs wait for another attempt after an error, including blocked ones.

    Scans the newest `most` delayed jobs and failed attempts, or all jobs if `most` is None.
    """
    waiting = Job.objects.using(alias).filter(WrittenOut("state", (State.READY,)))
    failed = waiting.filter(HAS_FAILED)
    if needs_error_class:
        failed = failed.exclude(error_class="")
    if most is None:
        return Match(Q(pk__in=failed.values("pk")))
    delayed = Q(available_at__gt=Now(), available_at__lt=PARKED)
    attempts = Attempt.objects.using(alias)
    oldest, first = _before(waiting.filter(delayed), most), _before(attempts, most)
    tried = Q(pk__in=attempts.filter(pk__gt=first).values("job"))
    ids: set[int] = set()
    for condition in (delayed & Q(pk__gt=oldest), tried):
        found = failed.filter(condition).order_by("-pk").values_list("pk", flat=True)
        ids.update(found[:most])
    newest = sorted(ids, reverse=True)[:most]
    return Match(Q(pk__in=newest), is_cut=bool(oldest or first or len(ids) > most))


def _before(rows: Any, most: int) -> int:
    """Return the id of the newest row that is not among the newest `most`; 0 if there is none."""
    return next(iter(rows.order_by("-pk").values_list("pk", flat=True)[most : most + 1]), 0)
