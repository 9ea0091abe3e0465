"""The ChangeList of the job lists: search, filters and counts.

A list sorts only by an index, and counts only the rows in its scan window.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import SEARCH_VAR, ChangeList
from django.db import connections
from django.db.models import F, Q, QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext

from ... import conf, sql
from ...db.clock import monotonic
from ...models import Job
from ...models.membership import Among
from ...reports.errors import causes
from ...reports.formatting import number
from ...reports.jobs.states import FAILING, IN_LANE_INDEX, Status, matching
from ...reports.search import text_search
from ...reports.search.word_search import WordSearch
from ...values.keys import whole_number_in
from ..annotated import ListedJob
from ..base import sees_secrets
from ..display import cells
from . import filters, scanning
from .filters import ROW, JobFilter
from .lists import LINKED
from .plans import SUFFIXES, Plan, Sample, plan_in
from .rows import JobRows
from .scanning import DEPTH
from .searching import Coverage, ListSearch
from .time_filters import is_by_time_alone
from .toolbar import Toolbar

PAGES_OF_CAUSES = ("nobroker_deadletter_groups", "nobroker_job_failing")
# Sorts the matches. With "-id", the planner may read all newer jobs to reach them.
NEWEST_OF_MATCHES = (F("id") + 0).desc()


class PlainList:
    """What actions know of a project's own ChangeList: it has no scan limit and no causes."""

    search = sample = toolbar = None
    is_cut = False
    cause = ""
    coverage = Coverage()

    def __init__(self, pages: JobRows) -> None:
        self.read = pages.read
        self.named_filters: dict[str, Any] = {}


@dataclass(frozen=True)
class Selection:
    """What a request asks of a list, apart from its filters and its search."""

    # The name of the action to run, or "" to show the list.
    action: str
    # The IDs that are ticked for that action, or None if it is for the whole list.
    ticked: Sequence[str] | None
    # The jobs that the user has confirmed, if this is a later step of an action.
    plan: Plan | None
    # Whether it is for a page of causes, which has its own limits.
    is_grouped: bool
    # Whether the scan limit is lifted.
    is_full_scan: bool
    # Whether a link on the page of causes has lifted it, not the user.
    is_depth_from_row: bool

    @classmethod
    def of(cls, request: HttpRequest) -> Selection:
        """Parse a request."""
        action = request.POST.get("action", "")
        ticked = None
        if action and request.POST.get("select_across") != "1":
            ticked = request.POST.getlist(ACTION_CHECKBOX_NAME)
        match = request.resolver_match
        return cls(
            action=action,
            ticked=ticked,
            plan=plan_in(request),
            is_grouped=match is not None and match.url_name in PAGES_OF_CAUSES,
            is_full_scan=scanning.is_full_scan(request),
            is_depth_from_row=DEPTH in request.GET.get(ROW, "").split("."),
        )


class JobList(ChangeList):
    """A ChangeList that scans only the newest jobs where no index applies."""

    model_admin: JobRows

    # The outcome of `get_queryset`, which the toolbar, the actions and the templates read.

    # Whether the scan limit was reached.
    is_cut = False
    # The monotonic time at which this request stops reading errors.
    until = 0.0
    # Set if only some of the jobs that may have the chosen cause were read.
    sample: Sample | None = None
    # The text of that cause.
    cause = ""
    search: WordSearch | None = None
    coverage = Coverage()
    # The searches to offer instead of this one.
    suggestions: Sequence[str] = ()
    _found: Any = None

    def __init__(self, request: HttpRequest, *args: Any, **kwargs: Any) -> None:
        # Django's constructor runs the list's queries, which need this.
        self.selection = Selection.of(request)
        super().__init__(request, *args, **kwargs)

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> Any:
        # Django asks again for an action, which also needs to know how complete the answer is.
        if self._found is None:
            # An export must find the jobs that its question counted, however long that takes.
            is_export = self.selection.action in SUFFIXES
            self.until = math.inf if is_export else monotonic() + scanning.READ_SECONDS
            filtered = super().get_queryset(request, exclude_parameters)
            self._found = self._narrowed(request, filtered)
        return self._found.all()

    def get_filters(self, request: HttpRequest) -> Any:
        # Add the filters that the URL needs and a project's `list_filter` lacks. A plain "state"
        # there doesn't count: Django's filter for that field would find no job for ?state=retrying.
        own = {
            getattr(one, "parameter_name", str(one)) for one in self.list_filter if one != "state"
        }
        if "task" in self.list_filter and request.GET.get("task") in conf.current().handlers:
            # Django's filter would look for the handler in the column of tasks.
            self.list_filter = [
                filters.ByTask if one == "task" else one for one in self.list_filter
            ]
        missing = request.GET.keys() - own
        linked = [each for each in LINKED if each.parameter_name in missing]
        self.list_filter = [*self.list_filter, *linked]
        return super().get_filters(request)

    def get_query_string(self, new_params: Any = None, remove: Any = None) -> str:
        new_params = new_params or {}
        if ROW in self.params:
            # A filter that the user changes is their own from then on.
            added = (name for name in str(self.params[ROW]).split(".") if name not in new_params)
            new_params = {ROW: ".".join(added), **new_params}
        return super().get_query_string(new_params, remove)

    def get_filters_params(self, params: Any = None) -> Any:
        found = super().get_filters_params(params)
        found.pop(DEPTH, None)
        found.pop(ROW, None)
        return found

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Job]) -> Any:
        # Ignore the ordering in the URL: no index supports it.
        ordering = list(self.model_admin.get_ordering(request))
        is_narrow = self._word or self._is_about_one_thing() or self._lanes() is not None
        return [NEWEST_OF_MATCHES] if ordering == ["-id"] and is_narrow else ordering

    def get_ordering_field_columns(self) -> Any:
        return {}

    def get_results(self, request: HttpRequest) -> None:
        if self.selection.action or self.selection.is_grouped:
            # Another page is rendered, so skip the list's queries.
            self.queryset = self.queryset.none()
        try:
            super().get_results(request)
        except IncorrectLookupParameters:
            # An action has emptied this page. Django would redirect to the list without filters.
            paginator = self.model_admin.get_paginator(request, self.queryset, self.list_per_page)
            self.page_num = paginator.num_pages
            super().get_results(request)
        # Skip the query if nothing matches: that is the slowest case. Paginate over ids, which the
        # index covers, then fetch only the rows of this page.
        found = self.result_list.values_list("pk", flat=True) if self.result_count else ()
        rows = self.root_queryset.filter(pk__in=list(found)).order_by(*self.queryset.query.order_by)
        self.result_list = self.read(request, rows)
        self.show_admin_actions = bool(self.result_count)

    def read(self, request: HttpRequest, rows: QuerySet[Job]) -> list[ListedJob]:
        """Fetch jobs. Those that matched only by ID or by an earlier error get a `match_note`."""
        jobs = self.model_admin.read(request, rows)
        if wanted := self.search:
            asked = [job for job in jobs if self.searches_attempts or job.pk == wanted.pk]
            for job in wanted.indirect(asked):
                if job.pk == wanted.pk:
                    job.match_note = gettext("Matched by its job ID")
                else:
                    job.match_note = gettext("Matched by an earlier error")
        return jobs

    @property
    def below_toolbar(self) -> JobList:
        """A copy for Django's template, without the search box and filters of our toolbar."""
        rest = copy(self)
        rest.filter_specs = [one for one in self.filter_specs if not isinstance(one, JobFilter)]
        rest.has_filters, rest.search_fields = bool(rest.filter_specs), ()
        return rest

    @property
    def toolbar(self) -> Toolbar:
        """The links above the list."""
        return Toolbar(self)

    @property
    def live_url(self) -> str:
        """The URL that refreshes the unfinished jobs on this page; "" if there are none."""
        ids = ",".join(str(job.pk) for job in self.result_list if cells.may_change(job))
        return ids and f"{self.model_admin.address('cells', model='job')}?ids={ids}"

    @property
    def url_of_all(self) -> str:
        """The URL of this list without the scan limit; "" if this is that list."""
        return "" if self.params.get(DEPTH) == "all" else self.get_query_string({DEPTH: "all"})

    @property
    def in_digits(self) -> dict[str, str]:
        """The result count and the figures of a sample, formatted for display."""
        counts = {"count": self.result_count}
        if self.sample:
            counts |= {"read": self.sample.read, "about": self.sample.estimate(self.result_count)}
        return {name: number(count) for name, count in counts.items()}

    @property
    def active_filters(self) -> list[tuple[Any, Any, str]]:
        """The title and value of each filter in use, and the URL of the list without it."""
        found: list[tuple[Any, Any, Any]] = [
            (spec.title, dict(spec.lookup_choices).get(value, value), spec.parameter_name)
            for spec in self._filters()
            if (value := spec.value()) is not None
        ]
        if self._word:
            found.append((gettext("search"), self._word, SEARCH_VAR))
        return [(title, text, self.get_query_string({name: None})) for title, text, name in found]

    @property
    def named_filters(self) -> dict[str, Any]:
        """The values of the filters that `active_filters` names, which leaves out Django's own."""
        return {str(spec.parameter_name): spec.value() for spec in self._filters()}

    @property
    def searches_attempts(self) -> bool:
        """Whether a search covers earlier attempts.

        It doesn't in lists that have causes, whose buttons act on jobs by their last error.
        """
        return not self.toolbar.causes_url

    @property
    def _word(self) -> str:
        return text_search.cleaned(self.query)

    def _is_about_one_thing(self) -> bool:
        """Return whether a filter selects the jobs of one subject, batch or dependency."""
        related = (spec for spec in self._filters() if isinstance(spec, filters.BySubject))
        return any(spec.value() is not None for spec in related)

    def _lanes(self) -> Q | None:
        """Return the part of the lane index that has one queue's list, if that is best sorted."""
        state = IN_LANE_INDEX.get(self.params.get("state", ""))
        queue, alias = self.named_filters.get("queue"), self.root_queryset.db
        if state is None or queue is None or not sql.dialect(connections[alias]).has_covering_lanes:
            return None
        return matching(alias, state).condition & Q(queue=queue)

    def _needs_scan(self) -> bool:
        """Return whether an active filter has no index and needs a scan."""
        return any(spec.value() is not None and not spec.by_index for spec in self._filters())

    def _narrowed(self, request: HttpRequest, found: Any) -> Any:
        """Apply what Django's filters leave to the list: the search, scan limit and cause."""
        cause = next((spec for spec in self._filters() if isinstance(spec, filters.ByCause)), None)
        has_own_limits = cause is not None or self.selection.is_grouped
        if self._word:
            self.search = WordSearch(found.db, self._word, sees_secrets(request))
            found = self._search(request, found, self.search)
        elif not self.model_admin.counts_all or (self._needs_scan() and not has_own_limits):
            found = self._in_scan_window(request, found)
        if cause is not None:
            found = self._with_cause(found, cause)
        return found

    def _search(self, request: HttpRequest, found: Any, wanted: WordSearch) -> Any:
        """Keep the jobs that match the search, and note its coverage."""
        if wanted.is_too_long:
            return found.filter(Among([]))
        plan = self.selection.plan
        if plan and plan.ids:
            return found.filter(Among(plan.ids))
        # In the order of an index, which `get_ordering` avoids for the few matches.
        near = self._in_scan_window(
            request, found.order_by(*self.model_admin.get_ordering(request))
        )
        search = ListSearch(
            wanted=wanted,
            most=self._most_searched(),
            until=self.until,
            with_attempts=self.searches_attempts,
            with_tracebacks=not self._is_id_search(),
            is_grouped=self.selection.is_grouped,
            has_cause="cause" in self.params,
        )
        matches, self.coverage = search.run(found, near)
        if not self.selection.action:
            names = filters.newest_names(request, self.model_admin)
            paths = (cells.task_or_handler(task, queue) for queue, task, _error in names)
            self.suggestions = search.suggestions(paths, found, near)
        self.is_cut |= self.coverage.is_cut
        return found.filter(matches)

    def _is_id_search(self) -> bool:
        """Return whether the search is for a job's ID, and so needn't read tracebacks."""
        # A link on the page of causes must find what that page did, even if it lifts the limit.
        if self.selection.is_full_scan and not self.selection.is_depth_from_row:
            return False
        # A shorter number is more likely to be a status or an errno.
        pk = whole_number_in(self._word) or 0
        return pk >= 1000 and self.root_queryset.filter(pk=pk).exists()

    def _most_searched(self) -> int:
        """Return the largest number of jobs whose masked text is searched."""
        if self.selection.is_full_scan:
            return scanning.MOST_MASKED
        if self.params.get("state") in (Status.RETRYING, FAILING):
            # Search every listed retry, so that a row's action finds only the jobs it counts.
            return scanning.LOOKED_THROUGH
        return causes.SAMPLE if self.model_admin.counts_all else scanning.MASKED

    def _with_cause(self, found: Any, cause: filters.ByCause) -> Any:
        """Keep the jobs that have the cause, of a sample or of those in an action's next step."""
        selection = self.selection
        most: int | None = causes.SAMPLE
        if selection.ticked is not None:
            found = found.filter(pk__in=selection.ticked)
        if plan := selection.plan:
            left = plan.narrowed(found).filter(pk__gt=plan.after).order_by("pk")
            ids = list(left.values_list("pk", flat=True)[: causes.SAMPLE + 1])
        else:
            ids = causes.shuffled(found.order_by().values_list("pk", flat=True))
            if selection.ticked is not None or selection.is_full_scan:
                most = None
        has_cause = cause.select(found.db, ids, most, self.until)
        self.cause = str(cause.lookup_choices[0][1])
        if len(has_cause) < len(ids):
            self.sample = Sample(found, len(ids), len(has_cause), max(has_cause))
        matching_ids = [pk for pk, matches in has_cause.items() if matches]
        return found.filter(Among(matching_ids))

    def _in_scan_window(self, request: HttpRequest, found: Any) -> Any:
        """Restrict the queryset to the scan window."""
        if plan := self.selection.plan:
            # The window may have moved since the user saw the list.
            return plan.narrowed(found)
        if self.selection.is_full_scan or self._is_about_one_thing():
            return found
        scope: Any = self.root_queryset
        for spec in self._filters():
            scope = spec.queryset(request, scope) if spec.by_index else scope
        is_mixed = is_by_time_alone(request) and not self.model_admin.counts_all
        newest = scanning.newest_finished if is_mixed else scanning.newest
        scope = scope.order_by(*found.query.order_by)
        if (lanes := self._lanes()) is not None:
            scope = self.root_queryset.filter(lanes).order_by(NEWEST_OF_MATCHES)
        condition = newest(scope, scanning.LOOKED_THROUGH)
        self.is_cut = condition is not None or any(spec.is_cut for spec in self._filters())
        return found.filter(condition) if condition is not None else found

    def _filters(self) -> list[JobFilter]:
        return [spec for spec in self.filter_specs if isinstance(spec, JobFilter)]
