"""The search of the admin and of `list`: a job matches by the whole text, or by every word.

Each of those terms is compared by the rules of `text_search`, so none can reveal a masked value.
Commands that change jobs must not use this: "42" also finds the job with that ID.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from itertools import pairwise
from operator import and_, or_
from typing import Any, NamedTuple

from django.db.models import BooleanField, Case, Q, When

from ...compat import cached_property
from ...models import Job, JobQuerySet
from ...models.membership import Among
from ...values.chunks import chunked
from ...values.keys import whole_number_in
from ..errors.last_error import LastError
from ..jobs.summaries import read_masked
from . import terms, text_search
from .terms import Term

# A text with more words is searched only as a whole, and one with more characters not at all.
MOST_WORDS = 10
MOST_CHARACTERS = 2000
MOST_SUGGESTED = 3
# `matches` reads N jobs at a time.
STEP = 1000

_JOB_ID = re.compile(r"(job\s+)?#?(\d+)", re.IGNORECASE)
# The ways to write "order 12". With a name such as order_id, a pair matches as it is.
_NAMED_NUMBER = re.compile(r"([^\W\d_]+)(?:\s*[=:]\s*|\s+)#?(\d+)[.,;!?]?")
# A call, or a text with a list of strings.
_CODE = re.compile(r"""[\w.]+\(.*\)|.*\[["'].*\].*""")
# Phones type curly quotes.
_STRAIGHT = str.maketrans("“”„", '"""')
# A quote that isn't closed is ignored.
_WORD = re.compile(
    r"""
    ( \w+="[^"]*" | \w+='[^']*' | "\w+":\ ?(?:"[^"]*"|[-\w.]+) )  # a name with its value
    | "([^"]*)" | '([^']*)'(?!\w)
    | ((?:[^\s"(),] | (?<=\d),(?=\d{3}\b))+)  # "1,000" is one word
    """,
    re.VERBOSE,
)

# The terms that each job shows, by its ID; None for a deleted job.
Shown = Mapping[int, set[Term] | None]


class Reference(NamedTuple):
    """Two adjacent words that name one object, such as "order 42"."""

    name: str
    key: str

    @property
    def labels(self) -> tuple[Term, Term]:
        """The terms for a mention of this object, and of any object of its kind."""
        return terms.labelled(self.name, self.key), terms.with_any_id(self.name)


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
    def words(self) -> list[Term]:
        """The words and phrases that must all match; none if only the whole text counts."""
        match = _JOB_ID.fullmatch(self.text)
        if self.has_too_many_words or (match and match[1]):
            return []
        named = _NAMED_NUMBER.fullmatch(self.text)
        words = _split(" ".join(named.groups()) if named else self.text)
        return [] if words == [self._whole] else words

    @property
    def in_quotes(self) -> str:
        """The search that also matches parts of numbers and addresses; "" if this one does."""
        words = self.words or [self._whole]
        loose = [word if '"' in word.text else Term(word.text) for word in words]
        return "" if loose == words else " ".join(map(_typed, loose))

    @cached_property
    def _whole(self) -> Term:
        return terms.unquoted(self.text)

    @cached_property
    def _references(self) -> list[Reference]:
        def is_key(name: str, word: Term) -> bool:
            if word.text.isdecimal():
                return word.is_whole
            subjects = [f"{label}:{word.text}" for label in text_search.model_labels(name)]
            return Job.objects.using(self.alias).filter(subject__in=subjects).exists()

        # "order id: 42" and "order = 42" mean "order 42".
        fillers = ("", *terms.ID_WORDS)
        words = [one for one in self.words if one.text.strip(":=#").lower() not in fillers]
        pairs = ((name.text.rstrip(":="), word) for name, word in pairwise(words))
        return [
            Reference(name, word.text)
            for name, word in pairs
            if name[0].isalpha() and is_key(name, word)
        ]

    @cached_property
    def _named(self) -> dict[str, Q]:
        texts = (self.text, *(word.text for word in self.words))
        return {text: text_search.named(self.alias, text, with_id=False) for text in texts}

    @property
    def candidates(self) -> Q:
        """The condition for the jobs that may match at any age, because an index finds them."""
        return reduce(or_, self._named.values(), self._has_pk)

    @property
    def _has_pk(self) -> Q:
        return Q() if self.pk is None else Q(pk=self.pk)

    def read(self, ids: list[int], *, is_bounded: bool = True, **options: Any) -> Shown:
        """Read and mask these jobs once for all terms. The options are those of `read_masked`.

        A bounded read stops once large payloads have used up their budget.
        """
        labels = (term for one in self._references for term in one.labels)
        wanted = {self._whole, *self.words, *labels}

        def shown(job: Any, error: LastError) -> set[Term]:
            # No term contains NUL, so none matches across two texts.
            texts = "\0".join(text_search.shown_texts(job, error))
            return {term for term in wanted if term.is_in(texts)}

        options["with_secrets"] = self.with_secrets
        return read_masked(self.alias, ids, shown, len(ids) if is_bounded else None, **options)

    def matches(self, jobs: JobQuerySet, *, with_attempts: bool) -> Iterator[int]:
        """Yield the IDs of the matching jobs, in their order. Unlike a page, it reads them all."""
        for ids in chunked(list(jobs.values_list("pk", flat=True)), STEP):
            chunk = self._jobs(ids)
            shown = self.read(ids, is_bounded=False, with_attempts=with_attempts)
            condition = self.by_text(chunk, shown, with_attempts=with_attempts)
            found = set(chunk.filter(condition | self._has_pk).values_list("pk", flat=True))
            yield from (pk for pk in ids if pk in found)

    def by_text(self, jobs: JobQuerySet, shown: Shown, *, with_attempts: bool) -> Q:
        """Return the condition for those of these jobs that match other than by their ID."""

        def has_text(term: Term) -> Q:
            ids = [pk for pk, own in shown.items() if own and term in own]
            # An empty Among is NULL, and so is its negation.
            found = Q(Among(ids)) if ids else Q(pk__in=[])
            if self.with_secrets:
                found |= text_search.has_unmasked_text(term, with_attempts=with_attempts)
            return found

        def matches(term: Term) -> Q:
            return self._named[term.text] | text_search.has_stored_name(term) | has_text(term)

        each = (matches(word) | self._is_about_model(word.text) for word in self.words)
        found = matches(self._whole) | reduce(and_, each, Q())
        if checks := [_is_consistent(one, has_text) for one in self._references]:
            # CASE keeps the planner from testing every job for the references first.
            checked = When(found, then=reduce(and_, checks))
            found = Q(Case(checked, default=False, output_field=BooleanField()))
        return text_search.scan(jobs, found)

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
        rows = ((job, f"{job.summary.arguments}\0{job.summary.error_message}") for job in matches)
        unclear = {job.pk: job for job, row in rows if not self._whole.is_in(row.casefold())}
        if not (shown := self.read(list(unclear))):
            return []
        jobs = self._jobs(shown)
        try:
            direct = jobs.filter(self.by_text(jobs, shown, with_attempts=False))
        except text_search.SearchFailed:
            return []
        return [unclear[pk] for pk in shown.keys() - set(direct.values_list("pk", flat=True))]

    def suggestions(self, paths: Iterable[str]) -> list[str]:
        """Return the text with a part of a task's name, such as "invoice", completed."""
        names = sorted({path.rpartition(".")[2] for path in paths})
        words = [word.text for word in self.words] or [self.text]
        quoted = list(map(_typed, self.words))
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


def _is_consistent(reference: Reference, has_text: Callable[[Term], Q]) -> Q:
    """Leave out the jobs that have both words of "order 42", but belong to another order."""
    this_one, any_one = map(has_text, reference.labels)
    may_be_meant = ~any_one
    if text_search.model_labels(reference.name):
        # A model's name needs its key beside it, unless it also names the task or the error.
        may_be_meant &= text_search.has_stored_name(Term(reference.name))
    by_text = ~text_search.is_about_other(*reference) & (this_one | may_be_meant)
    return text_search.is_about(*reference) | by_text


def _split(text: str) -> list[Term]:
    # In code, quotes only mark a string.
    quoted = terms.argument if _CODE.fullmatch(text) else Term
    words = (
        quoted(double or single)
        if double or single
        else terms.unquoted(pair or re.sub(r"^#(?=\d)", "", bare.strip("'")))
        for pair, double, single, bare in _WORD.findall(text.translate(_STRAIGHT))
    )
    return [word for word in words if word.text.strip()]


def _typed(word: Term) -> str:
    """Return a word as it has to be typed."""
    return word.text if _split(word.text) == [word] else f'"{word.text}"'
