"""The controls that the list and the causes share, as two views of one selection."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from django.contrib.admin.options import IS_POPUP_VAR, TO_FIELD_VAR
from django.contrib.admin.views.main import SEARCH_VAR
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ... import conf
from ...models import SETTLED, DeadLetter
from ...reports.formatting import duration, number
from ...reports.jobs.states import AWAITING, FAILING, STATUS_FILTERS, Status
from ...reports.search.selection import is_empty_range
from ...reports.search.word_search import MOST_CHARACTERS, MOST_WORDS
from . import scanning
from .filters import FINISHED, ROW, ByBatch, ByError, ByQueue, ByState, ByTask, JobFilter
from .time_filters import FAILED, FailedSince, local_time


class Toolbar(NamedTuple):
    """The links above a `JobList`."""

    cl: Any

    @property
    def list_url(self) -> str:
        """The URL of the selection as a list."""
        return self._url(self.cl.model_admin.address("changelist"), [])

    @property
    def unfiltered_url(self) -> str:
        """The URL without the search and the filters. A popup stays a popup."""
        removed = self.cl.params.keys() - {IS_POPUP_VAR, TO_FIELD_VAR}
        return str(self.cl.get_query_string(dict.fromkeys(removed)))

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
        return self._url(url, [ROW, "cause", *added, *([] if state == FAILING else ["state"])])

    @property
    def periods(self) -> list[tuple[str, str]]:
        """Labels and URLs of periods. Their ends are fixed, so the selection stays put."""
        cleared, found = dict.fromkeys(("since", "before", "day")), []
        for label, name, hours in (
            (_("Last hour"), "since", 1),
            (_("Last 12 hours"), "since", 12),
            (_("Last 24 hours"), "since", 24),
            (_("Last 7 days"), "since", 7 * 24),
            (_("Older than 24 hours"), "before", 24),
            (_("Older than 7 days"), "before", 7 * 24),
        ):
            time = timezone.localtime(datetime.now(UTC) - timedelta(hours=hours))
            bound = {name: time.isoformat(timespec="minutes")}
            found.append((label, self.cl.get_query_string(cleared | bound)))
        return [*found, (_("Any time"), self.cl.get_query_string(cleared))]

    @property
    def period(self) -> dict[str, str]:
        """The values of `since` and `before` in local time, as their fields require."""
        return {
            name: f"{time:%Y-%m-%dT%H:%M:%S}".removesuffix(":00")
            for name, text in self._times(FINISHED).items()
            if (time := local_time(text))
        }

    @property
    def has_finish_times(self) -> bool:
        """Whether the selected state has jobs that the time filter can match."""
        return self.cl.params.get("state") in (None, *SETTLED)

    @property
    def problem(self) -> str:
        """Why the search or a time filter cannot match any job, or ""."""
        if self.cl.search and self.cl.search.is_too_long:
            return _("The search is too long. Enter up to %s characters.") % number(MOST_CHARACTERS)
        for spec in self.cl.filter_specs:
            if isinstance(spec, JobFilter) and spec.is_invalid:
                text = _("“%(value)s” is not a valid %(filter)s, so no job is selected.")
                return text % {"value": str(spec.value())[:80], "filter": spec.title}
        if self.cl.coverage.has_failed:
            return _(
                "The search failed because it took the database too long, so no job is selected. "
                "Add a filter, or search for other words."
            )
        for names in (FINISHED, FAILED):
            times = self._times(names)
            for text in times.values():
                if local_time(text) is None:
                    return _("“%s” is not a time such as 2026-01-31 03:15.") % text[:80]
            if is_empty_range(*map(times.get, names)):
                return _("The time range is empty: its start must be earlier than its end.")
        if self._times(FINISHED) and not self.has_finish_times:
            return _("Jobs in this state have no finish time. Remove the time filter to see them.")
        return ""

    def _times(self, names: tuple[str, str]) -> dict[str, str]:
        return {name: text for name in names if (text := self.cl.params.get(name))}

    @property
    def omission(self) -> str:
        """One line about what may have left jobs out, or ""."""
        skipped = (
            _("Wrapped errors were not searched.") if self.cl.coverage.skips_tracebacks else ""
        )
        return f"{self._narrowest_limit()} {skipped}".strip()

    def _narrowest_limit(self) -> str:
        cl = self.cl
        if most := cl.coverage.stopped_after:
            return ngettext(
                "Only the newest %s job was searched in full.",
                "Only the newest %s jobs were searched in full.",
                most,
            ) % number(most)
        if any(isinstance(spec, FailedSince) and spec.is_cut for spec in cl.filter_specs):
            text = _("Only the newest %s failed attempts were searched.")
            return text % number(scanning.LOOKED_THROUGH)
        if cl.is_cut:
            return _("Only the newest %s jobs were searched.") % number(scanning.LOOKED_THROUGH)
        return ""

    @property
    def search_advice(self) -> str:
        """What to tell a user whose search has found nothing."""
        if not self.cl.search or self.problem:
            return ""
        if self.cl.search.has_too_many_words:
            return _("A text of more than %s words must match as a whole.") % MOST_WORDS
        if self.cl.searches_attempts:
            return _("Searched IDs, subjects, tasks, arguments and the errors of all attempts.")
        return _("Searched IDs, subjects, tasks, arguments and the last error.")

    @property
    def retention(self) -> str:
        """Why a finished job may be missing from an empty list, or ""."""
        settings, params = conf.current(), self.cl.params
        queues = [settings.defaults, *settings.queues.values()]
        if "queue" in params:
            queues = [settings.options(params["queue"])]
        periods = {options.keep_done for options in queues}
        limited = [seconds for seconds in periods if seconds is not None]
        if not limited or params.get("state") not in (None, Status.DONE, Status.CANCELLED):
            return ""
        if len(periods) > 1:
            text = _("Depending on their queue, done jobs are deleted after as little as %s.")
        else:
            text = _("Done and cancelled jobs are deleted after %s.")
        return text % duration(min(limited))

    @property
    def looser_url(self) -> str:
        """The URL of this search with its numbers and addresses in quotes, or ""."""
        text = self.cl.search and self.cl.search.in_quotes
        return str(self.cl.get_query_string({SEARCH_VAR: text})) if text else ""

    @property
    def suggestions(self) -> list[tuple[str, str]]:
        """The text and URL of each search to offer instead."""
        return [(one, self.cl.get_query_string({SEARCH_VAR: one})) for one in self.cl.suggestions]

    @property
    def chips(self) -> list[Any]:
        """The filters in use, except for what the bar and the search box already show."""
        has_tab = self.cl.params.get("state") in STATUS_FILTERS
        shown = [_("search"), ByState.title if has_tab else None]
        return [one for one in self.cl.active_filters if one[0] not in shown]

    @property
    def menus(self) -> list[tuple[Any, list[Any]]]:
        """The title and choices of each filter that has a menu."""
        kinds = ByQueue | ByTask | ByError | ByBatch
        specs = (spec for spec in self.cl.filter_specs if isinstance(spec, kinds))
        return [(spec.title, list(spec.choices(self.cl))) for spec in specs]

    @property
    def awaiting_url(self) -> str:
        """The URL that narrows the scheduled jobs to those that wait for a message, or ""."""
        is_scheduled = self.cl.params.get("state") == Status.SCHEDULED
        return str(self.cl.get_query_string({"state": AWAITING})) if is_scheduled else ""

    def _url(self, path: str, without: list[str]) -> str:
        return f"{path}{self.cl.get_query_string(dict.fromkeys(without))}".removesuffix("?")
