"""The job changelist. It limits the rows that it scans and counts, and displays that limit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib.admin.views.main import ChangeList
from django.http import HttpRequest

from ...models import SETTLED
from ...reports.figures import number
from ..pages import sees_secrets
from . import searching, windows
from .filters import JobFilter
from .plans import plan_in
from .windows import DEPTH

if TYPE_CHECKING:
    from .lists import ListPages


class JobList(ChangeList):
    """A ChangeList that scans only the newest jobs where no index applies."""

    model_admin: ListPages

    # Whether the scan limit, or the limit on search results, was reached.
    is_cut = False
    is_full = False

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> Any:
        found = super().get_queryset(request, exclude_parameters)
        word = self.query.strip().replace("\0", "")
        if word:
            return self._search(request, found, word)
        if self.model_admin.counts_all and not self._needs_scan():
            return found
        return self._in_scan_window(request, found)

    def get_filters_params(self, params: Any = None) -> Any:
        found = super().get_filters_params(params)
        found.pop(DEPTH, None)
        return found

    def get_ordering(self, request: HttpRequest, queryset: Any) -> Any:
        # Ignore the ordering in the URL: no index supports it.
        return list(self.model_admin.get_ordering(request))

    def get_ordering_field_columns(self) -> Any:
        return {}

    def get_results(self, request: HttpRequest) -> None:
        if request.POST.get("action"):
            # An action renders another page, so skip the list's queries.
            self.queryset = self.queryset.none()
        super().get_results(request)
        # Skip the query if nothing matches: that is the slowest case. Paginate over ids, which the
        # index covers, then fetch only the rows of this page.
        found = self.result_list.values_list("pk", flat=True) if self.result_count else ()
        rows = self.root_queryset.filter(pk__in=list(found)).order_by(*self.queryset.query.order_by)
        self.result_list = self.model_admin.read(request, rows)

    @property
    def live_url(self) -> str:
        """The URL that refreshes the unfinished jobs on this page; "" if there are none."""
        ids = ",".join(str(job.pk) for job in self.result_list if job.state not in SETTLED)
        return ids and f"{self.model_admin.address('cells', model='job')}?ids={ids}"

    @property
    def url_of_all(self) -> str:
        """The URL of this list without the scan limit."""
        return self.get_query_string({DEPTH: "all"})

    @property
    def in_digits(self) -> dict[str, str]:
        """The result count, scan limit and search limit, formatted for display."""
        return {
            "count": number(self.result_count),
            "looked_through": number(windows.LOOKED_THROUGH),
            "listed": number(searching.MOST_FOUND),
        }

    def _needs_scan(self) -> bool:
        """Return whether an active filter has no index and needs a scan."""
        return any(spec.value() is not None and not spec.by_index for spec in self._filters())

    def _search(self, request: HttpRequest, found: Any, word: str) -> Any:
        """Search all jobs by id, key and subject, and the newest ones by text."""
        if (plan := plan_in(request)) and plan.ids:
            return found.filter(pk__in=plan.ids)
        ids = searching.named(found.db, word)
        if self.model_admin.searches_texts:
            near = self._in_scan_window(request, found)
            ids += searching.with_text(near, word, sees_secrets=sees_secrets(request))
        self.is_full = len(ids) >= searching.MOST_FOUND
        return found.filter(pk__in=ids)

    def _in_scan_window(self, request: HttpRequest, found: Any) -> Any:
        """Restrict the queryset to the scan window."""
        if plan := plan_in(request):
            # The window may have moved since the user saw the list.
            return plan.narrowed(found)
        if windows.is_full_scan(request):
            return found
        scope: Any = self.root_queryset
        for spec in self._filters():
            scope = spec.queryset(request, scope) if spec.by_index else scope
        condition = windows.newest(scope.order_by(*found.query.order_by), windows.LOOKED_THROUGH)
        self.is_cut = condition is not None or any(spec.is_cut for spec in self._filters())
        return found.filter(condition) if condition is not None else found

    def _filters(self) -> list[JobFilter]:
        return [spec for spec in self.filter_specs if isinstance(spec, JobFilter)]
