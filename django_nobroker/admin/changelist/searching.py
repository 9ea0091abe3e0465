"""Runs a list's search within the limits of one request, and reports how far it got."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from django.db.models import Q

from ...models import JobQuerySet
from ...models.membership import Among
from ...reports.search import text_search
from ...reports.search.word_search import WordSearch
from . import scanning


@dataclass(frozen=True, slots=True)
class Coverage:
    """What a search has left out."""

    # If older jobs weren't read, the number of jobs that were; otherwise 0.
    stopped_after: int = 0
    # Whether the arguments and errors of those older jobs weren't searched at all. For a user with
    # `unmask_job`, the database searches them, and misses only what it can't parse.
    is_cut: bool = False
    # For a page of causes: the finish time and the ID of the oldest job that was read.
    oldest_read: tuple[Any, int] | None = None
    skips_tracebacks: bool = False
    # Whether the database gave up on the search, which then selects no job.
    has_failed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ListSearch:
    """Searches all jobs by ID, key and subject, and the newest ones by text."""

    wanted: WordSearch
    # Up to N jobs are read in Python, which alone can mask a text or parse a traceback.
    most: int
    # The monotonic time at which the request stops reading errors.
    until: float
    with_attempts: bool
    with_tracebacks: bool
    # Whether the request shows the matches grouped by cause, or filters them by one.
    is_grouped: bool
    has_cause: bool

    def run(self, jobs: JobQuerySet, window: JobQuerySet) -> tuple[Q, Coverage]:
        """Return the condition for the matches among `jobs`. `window` has the newest of them."""
        try:
            return self._run(jobs, window)
        except text_search.SearchFailed:
            return Q(Among([])), Coverage(has_failed=True)

    def suggestions(
        self, paths: Iterable[str], jobs: JobQuerySet, window: JobQuerySet
    ) -> list[str]:
        """Return the searches with a completed name of a task that find one of these jobs."""
        if self.has_cause:
            # Only a sample of the matches could tell whether one has the cause.
            return []

        def finds_job(text: str) -> bool:
            search = replace(self, wanted=replace(self.wanted, text=text))
            return jobs.filter(search.run(jobs, window)[0]).exists()

        return list(filter(finds_job, self.wanted.suggestions(paths)))

    def _run(self, jobs: JobQuerySet, window: JobQuerySet) -> tuple[Q, Coverage]:
        wanted = self.wanted
        named = wanted.by_index(jobs, with_attempts=self.with_attempts, until=self.until)
        ends = dict(window.values_list("pk", "finished_at")[: self.most + 1])
        # Leave time for a sample of the causes.
        spare = scanning.READ_SECONDS / 4 if self.is_grouped or self.has_cause else 0
        read = wanted.read(
            self._ids_to_read(window, list(ends)),
            with_attempts=self.with_attempts,
            with_tracebacks=self.with_tracebacks,
            until=self.until - spare,
        )
        count = min(len(read), self.most)
        is_partial = count < len(ends)
        coverage = Coverage(
            stopped_after=count if is_partial else 0,
            is_cut=is_partial and not wanted.with_secrets,
            oldest_read=min((ends[pk], pk) for pk in read) if self.is_grouped and read else None,
            skips_tracebacks=not self.with_tracebacks,
        )
        if is_partial and self.is_grouped:
            # The rows of this page cover only the jobs that were searched in full.
            window = window.filter(Among(read))
        return named | wanted.by_text(window, read, with_attempts=self.with_attempts), coverage

    def _ids_to_read(self, window: JobQuerySet, newest: list[int]) -> list[int]:
        """Return the newest N jobs, and the newest N with a failed attempt, which may be older."""
        ids = newest[: self.most]
        if self.with_attempts and len(newest) > self.most:
            failed = window.filter(text_search.has_attempt()).values_list("pk", flat=True)
            ids += failed[: self.most]
        return list(dict.fromkeys(ids))
