"""The controls that the list and the causes share, as two views of one selection."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from django.utils import timezone
from django.utils.translation import gettext as _

from ...models import SETTLED, DeadLetter
from ...reports.selection import is_empty_range
from ...reports.states import FAILING, STATUS_FILTERS, Status
from .filters import ROW, ByQueue, ByState, ByTask, local_time


class Toolbar(NamedTuple):
    """The links above a `JobList`."""

    cl: Any

    @property
    def list_url(self) -> str:
        """The URL of the selection as a list."""
        return self._url(self.cl.model_admin.address("changelist"), [])

    @property
    def causes_url(self) -> str:
        """The URL of the causes, without the filters that a row added; "" if there are none."""
        cl, state = self.cl, self.cl.params.get("state")
        pages, added = cl.model_admin, cl.params.get(ROW, "").split(".")
        if issubclass(cl.model, DeadLetter):
            url = pages.address("groups")
        elif state in (Status.RETRYING, FAILING):
            url = pages.address("failing", model="job")
        else:
            return ""
        return self._url(url, [ROW, "cause", "state", *added])

    @property
    def periods(self) -> list[tuple[str, str]]:
        """Labels and URLs of recent periods. Their start is fixed, so the selection stays put."""
        found: dict[str, str | None] = {}
        for label, hours in (
            (_("Last hour"), 1),
            (_("Last 12 hours"), 12),
            (_("Last 24 hours"), 24),
            (_("Last 7 days"), 7 * 24),
        ):
            start = timezone.localtime(datetime.now(UTC) - timedelta(hours=hours))
            found[label] = start.isoformat(timespec="minutes")
        found[_("Any time")] = None
        return [
            (label, self.cl.get_query_string({"since": since, "before": None, "day": None}))
            for label, since in found.items()
        ]

    @property
    def period(self) -> dict[str, str]:
        """The values of `since` and `before` in local time, as their fields require."""
        return {
            name: f"{time:%Y-%m-%dT%H:%M:%S}".removesuffix(":00")
            for name, text in self._times.items()
            if (time := local_time(text))
        }

    @property
    def has_finish_times(self) -> bool:
        """Whether the selected state has jobs that the time filter can match."""
        return self.cl.params.get("state") in (None, *SETTLED)

    @property
    def time_problem(self) -> str:
        """Why the time filter cannot match any job, or ""."""
        times = self._times
        for text in times.values():
            if local_time(text) is None:
                return _("“%s” is not a time such as 2026-01-31 03:15.") % text[:80]
        if is_empty_range(times.get("since"), times.get("before")):
            return _("The time range is empty: its start must be earlier than its end.")
        if times and not self.has_finish_times:
            return _("Jobs in this state have no finish time. Remove the time filter to see them.")
        return ""

    @property
    def _times(self) -> dict[str, str]:
        return {name: text for name in ("since", "before") if (text := self.cl.params.get(name))}

    @property
    def chips(self) -> list[Any]:
        """The filters in use, except for a state that the bar already shows."""
        has_tab = self.cl.params.get("state") in STATUS_FILTERS
        return [one for one in self.cl.active_filters if not (has_tab and one[0] is ByState.title)]

    @property
    def menus(self) -> list[tuple[Any, list[Any]]]:
        """The title and choices of the filters for a page without Django's sidebar."""
        specs = (spec for spec in self.cl.filter_specs if isinstance(spec, ByQueue | ByTask))
        return [(spec.title, list(spec.choices(self.cl))) for spec in specs]

    def _url(self, path: str, without: list[str]) -> str:
        return f"{path}{self.cl.get_query_string(dict.fromkeys(without))}".removesuffix("?")
