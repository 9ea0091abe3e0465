"""The admin's search: a job matches if the whole text does, or if every word does.

Each of those terms is compared by the rules of `search`, so none can reveal a masked value.
Commands must not use this, because scripts rely on which jobs they select.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, reduce
from operator import and_, or_
from typing import Any

from django.db.models import Q

from ...models import Job, JobQuerySet
from ...models.membership import Among
from ...values.keys import whole_number_in
from ..errors.last_error import LastError
from ..jobs.summaries import read_masked
from . import text_search

# A text with more words is searched only as a whole, and one with more characters not at all.
MOST_WORDS = 10
MOST_CHARACTERS = 2000
MOST_SUGGESTED = 3

_JOB_ID = re.compile(r"(job\s+)?#?(\d+)", re.IGNORECASE)
# Phones type curly quotes. A quote that isn't closed is ignored, and "1,000" is one word.
_WORD = re.compile(
    r"""["“„]([^"“”]*)["“”] | '([^']*)'(?!\w) | ((?:[^\s"“”„(),] | (?<=\d),(?=\d{3}\b))+)""",
    re.VERBOSE,
)

# The terms that each job shows, by its ID; None for a deleted job.
Shown = Mapping[int, set[str] | None]


@dataclass
class WordSearch:
    """One user's search for a cleaned text."""

    alias: str
    text: str
    with_secrets: bool = False

    @property
    def pk(self) -> int | None:
        """The job ID that the whole text names, as "12", "#12" or "job 12"."""
        match = _JOB_ID.fullmatch(self.text)
        return whole_number_in(match[2]) if match else None

    @property
    def is_too_long(self) -> bool:
        """Whether the text is too long to search for."""
        return len(self.text) > MOST_CHARACTERS

    @property
    def has_too_many_words(self) -> bool:
        """Whether only the whole text is searched, because of MOST_WORDS."""
        return self.is_too_long or len(_split(self.text)) > MOST_WORDS

    @cached_property
    def words(self) -> list[str]:
        """The words and phrases that must all match; none if only the whole text counts."""
        match = _JOB_ID.fullmatch(self.text)
        if self.has_too_many_words or (match and match[1]):
            return []
        words = _split(self.text)
        return [] if words == [self.text] else words

    @cached_property
    def _named(self) -> dict[str, Q]:
        terms = (self.text, *self.words)
        return {term: text_search.named(self.alias, term, with_id=False) for term in terms}

    @property
    def candidates(self) -> Q:
        """The condition for the jobs that may match at any age, because an index finds them."""
        return reduce(or_, self._named.values(), self._has_pk)

    @property
    def _has_pk(self) -> Q:
        return Q() if self.pk is None else Q(pk=self.pk)

    def read(self, ids: list[int], **options: Any) -> Shown:
        """Read and mask these jobs once for all terms. The options are those of `read_masked`."""
        terms = {term: term.casefold() for term in (self.text, *self.words)}

        def shown(job: Any, error: LastError) -> set[str]:
            # No term contains NUL, so none matches across two texts.
            texts = "\0".join(text_search.shown_texts(job, error))
            return {term for term, folded in terms.items() if folded in texts}

        options["with_secrets"] = self.with_secrets
        return read_masked(self.alias, ids, shown, len(ids), **options)

    def by_text(self, jobs: JobQuerySet, shown: Shown, *, with_attempts: bool) -> Q:
        """Return the condition for those of these jobs that match other than by their ID."""

        def matches(term: str) -> Q:
            is_shown = Q(Among(pk for pk, terms in shown.items() if terms and term in terms))
            is_stored = text_search.has_stored_text(
                term, with_secrets=self.with_secrets, with_attempts=with_attempts
            )
            return is_shown | self._named[term] | is_stored

        each = (matches(word) | self._is_about_model(word) for word in self.words)
        return text_search.scan(jobs, matches(self.text) | reduce(and_, each, Q()))

    def by_index(self, jobs: JobQuerySet, *, with_attempts: bool, until: float) -> Q:
        """Return the condition for the `candidates` among these jobs that match."""
        if len(self.words) < 2:
            return self.candidates
        found = self._named[self.text]
        # Sorted here, so that the planner doesn't walk the primary key.
        named = jobs.filter(self.candidates).order_by().values_list("pk", flat=True)
        if ids := sorted(named[: text_search.MOST_MATCHES], reverse=True):
            shown = self.read(
                ids[: text_search.MOST_FOUND], with_attempts=with_attempts, until=until
            )
            found |= self.by_text(self._jobs(ids), shown, with_attempts=with_attempts)
        return found

    def indirect(self, matches: Iterable[Any]) -> list[Any]:
        """Return the summarized matches that only their ID or an earlier error can explain."""
        unclear = {
            job.pk: job
            for job in matches
            if self.text not in job.summary.arguments and self.text not in job.summary.error_message
        }
        if not (shown := self.read(list(unclear))):
            return []
        jobs = self._jobs(shown)
        direct = jobs.filter(self.by_text(jobs, shown, with_attempts=False))
        return [unclear[pk] for pk in shown.keys() - set(direct.values_list("pk", flat=True))]

    def suggestions(self, paths: Iterable[str]) -> list[str]:
        """Return the text with a part of a task's name, such as "invoice", completed."""
        names = sorted({path.rpartition(".")[2] for path in paths})
        words = self.words or [self.text]
        quoted = [f'"{word}"' if " " in word else word for word in words]
        found = [
            " ".join([*quoted[:at], name, *quoted[at + 1 :]])
            for at, word in enumerate(words)
            if len(word) > 2 and not any(text_search.is_named(name, word) for name in names)
            for name in names
            if word.lower() in name.lower()
        ]
        # "send invoice" stands for one name.
        whole = [name for name in names if len(words) > 1 and "_".join(words).lower() in name]
        return (whole or found)[:MOST_SUGGESTED]

    def _is_about_model(self, word: str) -> Q:
        """Match "order" in "send_invoice order 4711"."""
        labels = text_search.model_labels(word) if len(self.words) > 1 else []
        return reduce(or_, (Q(subject__startswith=f"{label}:") for label in labels), Q())

    def _jobs(self, ids: Iterable[int]) -> JobQuerySet:
        return Job.objects.using(self.alias).filter(Among(ids))


def _split(text: str) -> list[str]:
    words = (
        double or single or re.sub(r"^#(?=\d)", "", bare.strip("'"))
        for double, single, bare in _WORD.findall(text)
    )
    return list(dict.fromkeys(filter(str.strip, words)))
