"""Tells the causes of failures apart, such as HTTP 503 and HTTP 402 in one error class.

A cause is what jobs of one queue, task and error class share once the variable words of their
error are blanked: of the message's first line, and of the error behind it. It is computed from
masked texts, for every user, so neither a cause nor its count depends on a secret.

A cause can be discarded as a whole, so a rule that is in doubt splits rather than merges.
"""

from __future__ import annotations

import errno
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from hashlib import sha256
from http import HTTPStatus
from itertools import chain, zip_longest
from typing import NamedTuple

from django.db.models import Value

from ...exceptions import QueueError
from ...models import Job, JobQuerySet
from ..jobs.summaries import read_masked
from .last_error import LastError

GROUP = ("queue", "task", "error_class")
# Masking takes about 0.3 ms per job, so a web request reads up to N messages.
SAMPLE = 5000
# A group shows its N largest causes, and the others as one.
MOST_SHOWN = 8
# A word tells causes apart if its FEW most common values cover this share of similar messages.
FEW, COVERAGE = 8, 0.9
# If this many jobs all have a different name or number, it is data rather than a reason.
HANDFUL = 5
# The same holds for a name with more than this many values.
MANY = 50
# Only the start of a long line counts. It is cut by words, so that their lengths don't matter.
MOST_WORDS = 80
# A key has one bit for each word that may be variable.
MOST_VARIABLES = 400
# The characters of a pattern that are shown. HTTP clients name the cause at the end of a long line.
MAX_PATTERN = 400
# The same for the activity log.
MAX_LOGGED = 120
# The log keeps these words, and those of the HTTP statuses and the operating system's errors.
LOGGED_WORDS = (
    "api http smtp ssl tls dns url json status code response returned failed missing expired "
    "declined rejected rate limit database deadlock lock locked account card token certificate "
    "user other causes jobs left the an and with from on at was has"
)

# Words also end at brackets and quotes, as in JSON, and at scripts that are written without spaces.
_ENDS = r"""\s"'`,;()<>\[\]{}\u0e00-\u0eff\u2e80-\ud7af\uff00-\uffef"""
_VALUE = "|".join(
    [
        # The host of a URL counts apart from its path, because it says which service is down.
        rf"https?://[^{_ENDS}/]++",
        # A word with a digit, a path, an address or a mask.
        rf"[^{_ENDS}\d/@●]*+[\d/@●][^{_ENDS}]*+",
        # An ID that happens to have no digit, such as req_vcRCQXKPKllcks.
        rf"[a-z]++_(?=[a-z]*+[A-Z])[A-Za-z]{{12}}[^{_ENDS}]*+",
        # The values of a row, as PostgreSQL quotes them.
        r"(?:(?<=\)=\()|(?<=row contains \()).+(?=\))",
    ]
)
# A quoted or dotted word. It may be data, such as a host, but often names a field or an error code.
_NAME = rf"""(?<=['"])\w[^{_ENDS}]*+(?=['"])|[\w-]++\.\w[^{_ENDS}]*+"""
# The class of a wrapped error, such as Http404, is never variable.
_START = rf"(?:(?<![^{_ENDS}])|(?=/))(?!(?<=\n)[A-Z]\w*+:)"
# Compiled at its first use: its wide character ranges would slow the start of every process.
_VARIABLE = f"{_START}(?:({_VALUE})|({_NAME}))"
# A status, an errno or an exit code.
_CODE = re.compile(r"[^\d/@]*+\d{1,3}\W*")
_NUMBER = re.compile(r"\d{1,3}\W*")
# A word in any script, with its combining marks.
_WORD = re.compile(r"[^\s!-/:-@\[-`{-~…–]+")
_HTTP_ERROR = re.compile(r"\D*+[45]\d\d\W*")
# The words before a position, and after an amount. Such numbers are no codes.
_POSITION = re.compile(r"\b(?:line|column|char|position|row|index) $", re.IGNORECASE)
_UNIT = re.compile(r" (?:seconds?|bytes?)\b")
_ID_IN_PATH = re.compile(r"/\d+\b")
_MEMBERS = re.compile(r" \(\d+ sub-exceptions?\)$")
# A memory address in a repr(). It often takes few values, but means nothing.
_ADDRESS = re.compile(r"0x[0-9a-fA-F]{9,}")
# Mark a blanked value and a blanked name. Masked text has no control characters.
_BLANK, _BLANK_NAME = "\0", "\1"
# Change this with the rules, so that an old link cannot come to select other jobs.
KEY_PREFIX = "v3-"


class Cause(NamedTuple):
    """The jobs of a group whose messages have the same pattern."""

    # Bit N is set if the Nth word that may be variable is blanked.
    blanks: int
    pattern: str
    # Only the jobs that were read.
    ids: list[int]

    @property
    def key(self) -> str:
        """A short name for URLs, which keeps its meaning after these jobs are gone."""
        return f"{KEY_PREFIX}{self.blanks:x}-{sha256(self.pattern.encode()).hexdigest()[:16]}"

    @property
    def lines(self) -> list[str]:
        """The pattern as it is shown: the message, which may be empty, and the error behind it."""
        lines = re.sub(f"[{_BLANK}{_BLANK_NAME}]+", "…", self.pattern).split("\n")
        return [line if len(line) <= MAX_PATTERN else f"{line[:MAX_PATTERN]}…" for line in lines]

    @property
    def text(self) -> str:
        """The same in one line."""
        return " – ".join(filter(None, self.lines))


class _Parts(NamedTuple):
    """An error, split into words that may be variable and the fixed texts around them."""

    fixed: tuple[str, ...]
    words: list[str]
    # What replaces each word if it is blanked.
    marks: str


def by_group(
    jobs: JobQuerySet, most: int | None = None, until: float = math.inf
) -> dict[tuple[str, ...], list[Cause]]:
    """Return the causes of each queue, task and error class, the largest first.

    `most` and `until` limit the reading to a sample. Every group gets an equal part of it.
    """
    groups = defaultdict(list)
    # An admin's subclass may prefetch, which iterator() refuses.
    rows = jobs.order_by().prefetch_related(None).values_list("pk", *GROUP)
    for pk, *group in rows.iterator():
        groups[tuple(group)].append(pk)
    samples = [shuffled(ids)[:most] for ids in sorted(groups.values(), key=len, reverse=True)]
    in_turn = filter(None, chain.from_iterable(zip_longest(*samples)))
    is_limited = most or until < math.inf
    lines = first_lines(jobs.db, in_turn if is_limited else chain(*samples), most, until)
    return {
        group: tally((pk, lines.pop(pk)) for pk in ids if pk in lines)
        for group, ids in groups.items()
    }


def without_data(text: str) -> str:
    """Return the start of a cause's text with only its codes and the common words of errors.

    Any other word may be a person's name, which the log would keep after `forget()`.
    """
    phrases = [LOGGED_WORDS, *map(os.strerror, errno.errorcode)]
    phrases += [status.phrase for status in HTTPStatus]
    common = set(_WORD.findall(" ".join(phrases).lower()))

    def blank(word: re.Match[str]) -> str:
        return word[0] if word[0].lower() in common or _NUMBER.fullmatch(word[0]) else "…"

    blanked = re.sub(_VARIABLE, lambda word: word[0] if _NUMBER.fullmatch(word[0]) else "…", text)
    blanked = re.sub("…( …)+", "…", _WORD.sub(blank, blanked))
    return blanked if len(blanked) <= MAX_LOGGED else f"{blanked[:MAX_LOGGED]}…"


def like(example: Job, jobs: JobQuerySet, most: int | None = None) -> Cause:
    """Return the cause of a job, as it is among `jobs`; raise QueueError if it has no error."""
    if example.error_class or example.last_error:
        # Value() leaves out the task's other names, which are groups of their own.
        peers = jobs.filter(**{name: Value(getattr(example, name)) for name in GROUP})
        ids = [example.pk, *shuffled(peers.exclude(pk=example.pk).values_list("pk", flat=True))]
        for cause in tally(first_lines(jobs.db, ids, most).items()):
            if example.pk in cause.ids:
                return cause
    raise QueueError(
        f"No jobs failed like {example}, because it has no error. Choose a failed job: "
        "`nobroker dlq --by-error` names one for each cause."
    )


def with_key(line: str, keys: Iterable[str]) -> Cause | None:
    """Return the cause of a line, without ids, if it has one of these keys."""
    parts = _split(line)
    for key in keys:
        blanks = int(key.split("-")[1], 16)
        if (cause := Cause(blanks, _blanked(parts, blanks), [])).key == key:
            return cause
    return None


def first_lines(
    alias: str, ids: Iterable[int], most: int | None, until: float = math.inf
) -> dict[int, str | None]:
    """Return the first lines of the masked errors of up to `most` jobs; None for deleted jobs."""

    def line(job: Job, error: LastError) -> str:
        lines = [_MEMBERS.sub("", error.line), *error.details]
        return "\n".join(" ".join(one.split(maxsplit=MOST_WORDS)[:MOST_WORDS]) for one in lines)

    return read_masked(alias, ids, line, most, until=until)


def tally(lines: Iterable[tuple[int, str | None]]) -> list[Cause]:
    """Return the causes of these (id, line) pairs of one group, the largest first."""
    similar = defaultdict(list)
    # Most words repeat, so keep one copy of each.
    seen: dict[str, str] = {}
    for pk, line in lines:
        if line is not None:
            parts = _split(line)
            similar[parts.fixed, parts.marks].append(
                (pk, [*map(seen.setdefault, parts.words, parts.words)])
            )
    causes: dict[str, Cause] = {}
    for (fixed, marks), members in similar.items():
        blanks = 0
        for at, words in enumerate(zip(*(own for _, own in members), strict=True)):
            if marks[at] == _BLANK_NAME:
                blanks |= _is_variable_name(words) << at
            else:
                blanks |= _is_variable(words, fixed[at], fixed[at + 1]) << at
        for pk, own in members:
            pattern = _blanked(_Parts(fixed, own, marks), blanks)
            causes.setdefault(pattern, Cause(blanks, pattern, [])).ids.append(pk)
    return sorted(causes.values(), key=lambda cause: (-len(cause.ids), cause.pattern))


def shuffled(ids: Iterable[int]) -> list[int]:
    """Return the ids in an order whose start is a fair sample, and the same for every request."""
    # Fibonacci hashing.
    return sorted(ids, key=lambda pk: pk * 0x9E3779B97F4A7C15 % 2**64)


def estimate(found: int, read: int, total: int) -> int:
    """Scale a count from a sample of `read` jobs up to `total`, to two significant digits."""
    if read >= total:
        return found
    count = found * total // read
    return min(total, round(count, 2 - len(str(count))))


def _split(line: str) -> _Parts:
    found = re.split(_VARIABLE, line)[: 3 * MOST_VARIABLES + 1]
    values, names = found[1::3], found[2::3]
    words = [value or name for value, name in zip(values, names, strict=True)]
    marks = "".join([_BLANK if value else _BLANK_NAME for value in values])
    return _Parts(tuple(found[::3]), words, marks)


def _is_variable(words: Sequence[str], before: str, after: str) -> bool:
    """Return whether to blank a word, given its value in each of the similar messages."""
    counts = Counter(words)
    if all(word.startswith(("http://", "https://")) for word in counts):
        return _is_variable_name(words)
    if _ADDRESS.fullmatch(words[0]) or _is_scattered(counts):
        return True
    if len(counts) > 1:
        is_one_path = len({_ID_IN_PATH.sub("/", word) for word in counts}) == 1
        if is_one_path or _POSITION.search(before) or _UNIT.match(after):
            return True
    if all(map(_CODE.fullmatch, counts)):
        return len(counts) == len(words) >= HANDFUL and not all(map(_HTTP_ERROR.fullmatch, counts))
    # Among a handful of jobs, even order numbers take only a few values. But they seldom repeat.
    return 2 * len(counts) > len(words)


def _is_variable_name(words: Sequence[str]) -> bool:
    """Return whether to blank a name, which takes more evidence than a number does."""
    counts = Counter(words)
    is_rarely_repeated = len(counts) > min(len(words) / 2, MANY)
    return len(counts) == len(words) >= HANDFUL or (is_rarely_repeated and _is_scattered(counts))


def _is_scattered(counts: Counter[str]) -> bool:
    return sum(count for _, count in counts.most_common(FEW)) < COVERAGE * counts.total()


def _blanked(parts: _Parts, blanks: int) -> str:
    words = (parts.marks[at] if blanks >> at & 1 else word for at, word in enumerate(parts.words))
    return "".join(chain.from_iterable(zip_longest(parts.fixed, words, fillvalue="")))
