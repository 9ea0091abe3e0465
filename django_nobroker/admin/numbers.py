"""The numbers that link to a list of jobs. No other module makes one.

A number is given as the filters of its list, and is counted among that list's jobs with the
conditions of those filters. So a figure from the counters or the health check can't become a link:
those include jobs that have since been retried or deleted, or that the list hides from this user.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from django.db.models import Count, Model, Q
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.safestring import SafeString

from ..models import DeadLetter, Job, State
from ..reports.formatting import number
from ..reports.jobs import counts
from ..reports.jobs.counts import JobCount
from ..reports.jobs.states import (
    CONDITIONS,
    DELAYED,
    DUE,
    STOPPING,
    Status,
    stored_as,
    stored_state,
)
from . import databases
from .changelist import filters, scanning
from .display import cells

if TYPE_CHECKING:
    from ..reports.statistics.stats import Snapshot

# The states whose jobs are counted for each queue.
IN_LANES = (DUE, DELAYED, Status.BLOCKED)
OF_QUEUES = (*IN_LANES, Status.RUNNING, STOPPING, Status.DEAD)


class Number(NamedTuple):
    """A number of jobs, and the URL of their list. It has no URL if the user can't open that."""

    jobs: int
    or_more: bool
    url: str

    @property
    def text(self) -> str:
        """The number, with a plus sign if there may be more, or "?" if none was counted."""
        if self.or_more and not self.jobs:
            return "?"
        return number(self.jobs, or_more=self.or_more)

    def link(self, text: str = "%s") -> SafeString:
        """Return the link, with the number in place of "%s"."""
        return cells.link(self.url, text % self.text)


class _FullScan(Enum):
    """When a number's link asks for a full scan, so that its list reaches the counted jobs."""

    # The list shows any number of jobs without one.
    NEVER = auto()
    # If the number exceeds the list's scan window.
    IF_LONG = auto()
    # Only the newest jobs were counted, so also if none of those matches.
    IF_LONG_OR_ZERO = auto()
    # Even a few jobs may be outside the scan window.
    ALWAYS = auto()

    def is_needed_for(self, jobs: int) -> bool:
        is_long = jobs > scanning.LOOKED_THROUGH
        match self:
            case _FullScan.IF_LONG:
                return is_long
            case _FullScan.IF_LONG_OR_ZERO:
                return is_long or not jobs
        return self is _FullScan.ALWAYS


class _Column(NamedTuple):
    """What the numbers of one state have in common."""

    url: str
    filters: Mapping[str, str]
    full_scan: _FullScan
    # Whether the numbers are only a minimum.
    or_more: bool = False


@dataclass
class Table:
    """The number of jobs for each value of one filter, and each of some states."""

    _by: type[filters.OneOf]
    _columns: dict[str, _Column] = field(default_factory=dict)
    _counts: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    # The values and states whose own count has stopped at a limit.
    _capped: set[tuple[str, str]] = field(default_factory=set)

    @property
    def values(self) -> set[str]:
        """The values that have jobs."""
        return {value for value, found in self._counts.items() if found.total()}

    @property
    def is_cut(self) -> bool:
        """Whether some numbers are only a minimum."""
        return any(column.or_more for column in self._columns.values())

    def __getitem__(self, key: tuple[str, str]) -> Number:
        value, state = key
        column, jobs = self._columns[state], self._counts[value][state]
        query = {**self._by.query(value), **column.filters}
        if column.full_scan.is_needed_for(jobs):
            query[scanning.DEPTH] = "all"
        or_more = column.or_more or key in self._capped
        return Number(jobs, or_more, column.url and f"{column.url}?{urlencode(query)}")


@dataclass
class Lists:
    """The lists of one admin site, as they are for the user of one request."""

    site: Any
    request: HttpRequest

    def url(self, page: str) -> str:
        """Return the URL of a page such as "job_changelist", or "" if the site lacks it."""
        try:
            return reverse(f"admin:nobroker_{page}", current_app=self.site.name)
        except NoReverseMatch:
            return ""

    def visible(self, model: type[Model], page: str) -> Any:
        """Return the rows that a page shows to this user; None if the user cannot open it."""
        if not self.url(page) or not self.site.is_registered(model):
            return None
        pages = self.site.get_model_admin(model)
        return pages.get_queryset(self.request) if pages.has_view_permission(self.request) else None

    def by_state(self) -> dict[str, Number]:
        """Count each state that the user may view. Those with errors open their causes.

        Every page shows these, so they read only a limited number of rows.
        """
        found: dict[Any, JobCount] = {}
        if (jobs := self.visible(Job, "job_failing")) is not None:
            found |= counts.waiting(jobs)
            found[Status.RUNNING] = counts.in_state(jobs, State.LEASED)
            found[Status.DONE] = counts.in_state(jobs, State.DONE)
            found[Status.CANCELLED], found[STOPPING] = counts.cancelled(jobs)
        if (letters := self.visible(DeadLetter, "deadletter_groups")) is not None:
            found[Status.DEAD] = counts.in_state(letters, State.DEAD)
        listing = self.url("job_changelist")
        urls = {state: f"{listing}?state={state}" for state in found}
        urls[Status.RETRYING] = self.url("job_failing")
        urls[Status.DEAD] = self.url("deadletter_groups")
        return {str(state): Number(*count, urls[state]) for state, count in found.items()}

    def table(self, by: type[filters.OneOf], states: Iterable[str]) -> Table:
        """Count the jobs in these states for each value of a filter, with a query per stored state.

        If no index serves the filter, only the newest jobs of a stored state are counted. The scan
        window of each list contains those.
        """
        table, groups = Table(by), defaultdict(list)
        for state in states:
            groups[stored_state(state)].append(state)
        for stored, shown in groups.items():
            self._count(table, stored, shown)
        return table

    def of_queues(self, snapshot: Snapshot) -> Table:
        """Count the jobs of each queue in the states OF_QUEUES."""
        jobs, url = self._jobs()
        if jobs.query.where:
            return self.table(filters.ByQueue, OF_QUEUES)
        # The list hides no job, and these are its ranges of the lane index, read up to a limit.
        table = self.table(filters.ByQueue, OF_QUEUES[len(IN_LANES) :])
        for state in IN_LANES:
            table._columns[state] = _Column(url, {"state": state}, _FullScan.IF_LONG)
        for queue, one in snapshot.waiting.items():
            found = (one.due, one.delayed, one.blocked)
            capped = (one.has_more, one.has_more, one.has_more_blocked)
            for state, count, or_more in zip(IN_LANES, found, capped, strict=True):
                table._counts[queue][state] = count
                if or_more:
                    table._capped.add((queue, state))
        return table

    def _count(self, table: Table, stored: State, states: Sequence[str]) -> None:
        by, (jobs, url) = table._by, self._jobs(stored)
        limit, is_letters = scanning.scan_limit(self.request), jobs.model is DeadLetter
        conditions = {state: self._condition(jobs, state) for state in states}
        is_indexed, window = by.has_index(jobs.model, stored), None
        if len(states) == 1:
            jobs, conditions = jobs.filter(*conditions.values()), dict.fromkeys(states, Q())
        else:
            jobs = jobs.filter(stored_as([stored]))
        # Few jobs are running or stopping.
        if limit and not is_indexed and stored in (State.READY, State.DEAD):
            order = ["-id"] if stored == State.READY else ["-finished_at", "-id"]
            window = scanning.newest(jobs.order_by(*order), limit)
        rows = jobs.filter(window or Q()).order_by().values(*by.columns)
        total = 0
        for row in rows.annotate(**_counts(conditions)):
            value = by.value_of(*map(row.pop, by.columns))
            table._counts[value].update({state: row[f"n_{state}"] for state in states})
            total += sum(row[f"n_{state}"] for state in states)
        if not limit or (total > limit and not is_indexed):
            full_scan = _FullScan.ALWAYS
        elif window is not None:
            full_scan = _FullScan.IF_LONG_OR_ZERO
        elif is_letters and is_indexed:
            full_scan = _FullScan.NEVER
        else:
            full_scan = _FullScan.IF_LONG
        for state in states:
            given = {} if is_letters else {"state": state}
            # See `_condition`.
            policy = _FullScan.ALWAYS if state == Status.RETRYING else full_scan
            table._columns[state] = _Column(url, given, policy, or_more=window is not None)

    def _condition(self, jobs: Any, state: str) -> Q:
        if state == Status.RETRYING:
            # Its filter would first search for the retries, and finds all only in a full scan.
            return CONDITIONS[state]
        return filters.ByState.match(self.request, jobs, state).condition

    def in_batch(
        self, batch: str, selections: Mapping[str, Mapping[str, str]]
    ) -> dict[str, Number]:
        """Count the jobs of a batch for each selection by `state` and `skipped`, with one query."""
        jobs, url = self._jobs()
        conditions = dict.fromkeys(selections, Q())
        for name, given in selections.items():
            if "state" in given:
                conditions[name] &= self._condition(jobs, given["state"])
            if "skipped" in given:
                conditions[name] &= filters.BySkipped.condition(given["skipped"])
        found = filters.ByBatch.narrow(jobs, batch).aggregate(**_counts(conditions))
        return {
            name: Number(
                found[f"n_{name}"], False, url and f"{url}?{urlencode({'batch': batch, **given})}"
            )
            for name, given in selections.items()
        }

    def _jobs(self, state: str = "") -> tuple[Any, str]:
        """Return the jobs of the list for a stored state, and its URL."""
        for model in (DeadLetter, Job) if state == State.DEAD else (Job,):
            page = f"{model._meta.model_name}_changelist"
            if (jobs := self.visible(model, page)) is not None:
                if jobs.query.annotations or jobs.query.distinct:
                    # The joins of a project's get_queryset() would multiply the rows.
                    jobs = model.objects.using(jobs.db).filter(pk__in=jobs.order_by().values("pk"))
                return jobs.prefetch_related(None), self.url(page)
        return Job.objects.using(databases.current()), ""


def _counts(conditions: Mapping[str, Q]) -> dict[str, Count]:
    return {f"n_{name}": Count("pk", filter=one or None) for name, one in conditions.items()}
