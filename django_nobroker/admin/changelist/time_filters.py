"""The filters of the job lists by when a job ended or failed, in the time zone of the admin."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, timedelta
from typing import Any

from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import SEARCH_VAR
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ...exceptions import QueueError
from ...models import SETTLED, DeadLetter, Job
from ...models.membership import Among
from ...reports.jobs import states
from ...reports.jobs.states import Match
from ...reports.search import text_search
from ...reports.search.selection import failed_between, parse_time
from ...reports.search.word_search import WordSearch
from .filters import FINISHED, JobFilter, valid_job_id
from .scanning import scan_limit

DAYS = 7
# The parameters of the range in which an attempt failed.
FAILED = ("failed_since", "failed_before")


class ByDay(JobFilter):
    """By the day on which a job ended, in the time zone of the admin."""

    title = gettext_lazy("day")
    parameter_name = "day"
    by_index = True

    def lookups(self, request: HttpRequest, model_admin: Any) -> Iterable[tuple[str, str]]:
        today = datetime.now(timezone.get_current_timezone()).date()
        days = [today - timedelta(days=back) for back in range(DAYS)]
        chosen = self.value()
        with suppress(IncorrectLookupParameters):
            if chosen is not None and (day := _day(chosen)) not in days:
                days.append(day)
        return [(day.isoformat(), date_format(day, "D, N j")) for day in days]

    def apply(self, request: HttpRequest, queryset: QuerySet[Job]) -> QuerySet[Job]:
        if (chosen := self.value()) is None:
            return queryset
        start = datetime.combine(_day(chosen), datetime.min.time())
        zone = timezone.get_current_timezone()
        ends = [timezone.make_aware(day, zone) for day in (start, start + timedelta(days=1))]
        return queryset.filter(finished_at__gte=ends[0], finished_at__lt=ends[1])


class Since(JobFilter):
    """By the earliest time at which a job ended, in the time zone of the admin."""

    title = gettext_lazy("finished since")
    title_if_dead = gettext_lazy("failed since")
    parameter_name = "since"
    by_index = True
    lookup = "finished_at__gte"

    def __init__(self, request: HttpRequest, params: Any, model: Any, model_admin: Any) -> None:
        if issubclass(model, DeadLetter):
            self.title = self.title_if_dead
        super().__init__(request, params, model, model_admin)

    def value(self) -> str | None:
        # The form also submits the field that is left empty.
        return super().value() or None

    def label(self, name: str) -> str:
        if (time := local_time(name)) is None:
            return name
        text = f"{time:%Y-%m-%d %H:%M:%S}".removesuffix(":00")
        # At the end of daylight saving time, an hour occurs twice.
        is_ambiguous = time.replace(fold=0).utcoffset() != time.replace(fold=1).utcoffset()
        return f"{text} {time.tzname()}" if is_ambiguous else text

    def apply(self, request: HttpRequest, queryset: QuerySet[Job]) -> QuerySet[Job]:
        if (chosen := self.value()) is None:
            return queryset
        if (time := local_time(chosen)) is None:
            # The toolbar explains it. Ignoring the filter would let an action reach all jobs.
            return queryset.filter(Among([]))
        return queryset.filter(states.stored_as(SETTLED), **{self.lookup: time})


class Before(Since):
    """By a time before which a job ended."""

    title = gettext_lazy("finished before")
    title_if_dead = gettext_lazy("failed before")
    parameter_name = "before"
    lookup = "finished_at__lt"


class SearchedFrom(Since):
    """By the oldest job that a page of causes has searched, given as "ID" or "ID_finish time"."""

    title = title_if_dead = gettext_lazy("searched back to")
    parameter_name = "searched_from"

    def label(self, name: str) -> str:
        pk, _separator, end = name.partition("_")
        return super().label(end) or _("job %s") % pk

    def apply(self, request: HttpRequest, queryset: QuerySet[Job]) -> QuerySet[Job]:
        pk, _separator, end = (self.value() or "").partition("_")
        searched = Q(pk__gte=valid_job_id(pk))
        if end:
            if (time := local_time(end)) is None:
                raise IncorrectLookupParameters
            searched = Q(finished_at__gte=time) & (Q(finished_at__gt=time) | searched)
        if word := text_search.cleaned(request.GET.get(SEARCH_VAR, "")):
            searched |= WordSearch(queryset.db, word).candidates
        return queryset.filter(searched)


class FailedSince(Since):
    """By the earliest time at which any attempt of a job failed, whatever its state is now."""

    title = title_if_dead = gettext_lazy("attempt failed since")
    parameter_name = "failed_since"
    _match: Match | None = None

    def apply(self, request: HttpRequest, queryset: QuerySet[Job]) -> QuerySet[Job]:
        # One attempt must lie within both bounds, so the first filter applies them together.
        given = {name: local_time(text) for name in FAILED if (text := request.GET.get(name))}
        if self.parameter_name != next(iter(given), None):
            return queryset
        if None in given.values():
            return queryset.filter(Among([]))
        if self._match is None:
            since, before = map(given.get, FAILED)
            self._match = failed_between(queryset.db, since, before, scan_limit(request))
            self.is_cut = self._match.is_cut
        return queryset.filter(self._match.condition)


class FailedBefore(FailedSince):
    """By a time before which any attempt of a job failed."""

    title = title_if_dead = gettext_lazy("attempt failed before")
    parameter_name = "failed_before"


def local_time(text: str) -> datetime | None:
    """Return the value of a time filter in the current time zone, or None if it is invalid."""
    try:
        return timezone.localtime(parse_time(text))
    except QueueError:
        return None


def is_by_time_alone(request: HttpRequest) -> bool:
    """Return whether a request selects by finish time, across all final states."""
    return "state" not in request.GET and any(map(request.GET.get, FINISHED))


def _day(text: str) -> date:
    try:
        day = date.fromisoformat(text)
    except ValueError:
        raise IncorrectLookupParameters from None
    if not 1970 <= day.year < 9999:
        raise IncorrectLookupParameters
    return day
