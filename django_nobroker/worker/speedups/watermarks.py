"""Where in its lane a claim starts: after the jobs leased since the lane was last read.

PostgreSQL and MySQL keep the index entries of leased jobs for as long as an open snapshot can see
them, that of a dump or a long report. A claim from the start of a lane would read them all. A job
that appears before the mark, because it was released or committed late, is found by the next
reading of the lanes, which starts from the beginning.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from ... import sql
from ...models import Job

# How many lanes are remembered.
MAX_LANES = 1000


class Watermarks:
    """The marks of one worker's lanes."""

    def __init__(self) -> None:
        self._marks: dict[sql.Lane, sql.Mark] = {}

    def __getitem__(self, lane: sql.Lane) -> sql.Mark | None:
        """Return the mark after which a lane is searched; None: from its start."""
        return self._marks.get(lane)

    def seen(self, lanes: Iterable[sql.Lane]) -> None:
        """Set the marks of lanes that were just read to their first jobs.

        If that one is not due yet, the mark is now: a new job is due before it.
        """
        for lane in lanes:
            if lane.begins_at is not None:
                ahead = timedelta(seconds=max(lane.due_in, 0.0))
                self._set(lane, sql.Mark(lane.begins_at - ahead))

    def taken(self, lane: sql.Lane, last: Job) -> None:
        """Move the mark past the last job that was leased.

        Its id is part of the mark: 100,000 jobs that were enqueued together are due together.
        """
        self._set(lane, sql.Mark(last.available_at, last.id))

    def _set(self, lane: sql.Lane, mark: sql.Mark) -> None:
        self._marks.pop(lane, None)
        self._marks[lane] = mark
        if len(self._marks) > MAX_LANES:
            # The least recently used.
            del self._marks[next(iter(self._marks))]


class NoWatermarks(Watermarks):
    """Disabled: every claim starts at the beginning of its lane."""

    def __getitem__(self, lane: sql.Lane) -> None:
        return None
