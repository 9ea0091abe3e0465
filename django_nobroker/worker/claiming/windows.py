"""Searches a lane in windows, for jobs that no index tells apart from the others.

A window has a bounded number of due jobs, so no statement reads a whole backlog.
"""

from __future__ import annotations

from django.db import connections

from ... import sql
from ...sql import Lane, Watermark


def start(alias: str, *, claimed: Watermark | None, searched: Watermark | None) -> Watermark | None:
    """Return the mark behind which a window begins, or None for the start of the lane.

    `claimed` is where the worker's claims continue. It counts where the index keeps leased jobs.
    """
    marks = [searched]
    if sql.dialect(connections[alias]).index_keeps_leased:
        marks.append(claimed)
    return max(filter(None, marks), default=None)


def end(alias: str, lane: Lane, since: Watermark | None, size: int) -> Watermark | None:
    """Return the mark at which a window of `size` jobs ends, or None if the lane ends before."""
    connection = connections[alias]
    return sql.dialect(connection).mark_ahead(connection, lane, since, size)
