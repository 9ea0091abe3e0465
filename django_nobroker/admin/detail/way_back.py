"""Preserves changelist filters across a job's pages, for the link back to the list.

The filters are passed in Django's own `_changelist_filters` parameter.
"""

from __future__ import annotations

from urllib.parse import parse_qsl, urlencode

from django.http import HttpRequest

FILTERS = "_changelist_filters"
# Names the originating changelist, unless it is the list of all jobs.
LIST = "_changelist"
LETTERS = "deadletter"


def from_list(request: HttpRequest, model: str) -> str:
    """Return the query string for links from a list to its jobs; "" if unfiltered."""
    filters = request.GET.urlencode()
    if not filters:
        return ""
    return _query({FILTERS: filters, LIST: LETTERS if model == LETTERS else ""})


def kept(request: HttpRequest) -> str:
    """Return the query string for links between the pages of a job."""
    return _query({name: request.GET.get(name, "") for name in (FILTERS, LIST)})


def list_of(request: HttpRequest) -> tuple[str, str]:
    """Return the model of the list that a job was opened from, and the query for its filters."""
    model = LETTERS if request.GET.get(LIST) == LETTERS else "job"
    filters = parse_qsl(request.GET.get(FILTERS, ""), keep_blank_values=True)
    return model, f"?{urlencode(filters)}" if filters else ""


def _query(values: dict[str, str]) -> str:
    given = {name: value for name, value in values.items() if value}
    return f"?{urlencode(given)}" if given else ""
