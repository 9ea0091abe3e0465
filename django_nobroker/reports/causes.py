"""Tells the causes of failures apart, such as HTTP 503 and HTTP 402 in one error class.

A cause is what jobs of one queue, task and error class share once the variable words of their
message's first line are blanked. It is computed from masked messages, for every user, so neither a
cause nor its count depends on a secret.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import chain, zip_longest
from typing import NamedTuple

from ..exceptions import QueueError
from ..models import Job, JobQuerySet
from .summaries import error_line, read_masked

GROUP = ("queue", "task", "error_class")
# Masking takes about 0.1 ms per job, so a web request reads up to N messages.
SAMPLE = 5000
# A group shows its N largest causes, and the others as one.
MOST_SHOWN = 8
# A word tells causes apart if its FEW most common values cover this share of similar messages.
FEW, COVERAGE = 8, 0.9
# Only the start of a long line counts. It is cut by words, so that their lengths don't matter.
MOST_WORDS = 80
# The characters of a pattern that are shown. HTTP clients name the cause at the end of a long line.
MAX_PATTERN = 400

# Words also end at brackets and quotes, as in JSON, and at scripts that are written without spaces.
_ENDS = r"""\s"'`,;()<>\[\]{}\u0e00-\u0eff\u2e80-\ud7af\uff00-\uffef"""
_VARIABLE = re.compile(rf"(?<![^{_ENDS}])([^{_ENDS}\d/@●]*+[\d/@●][^{_ENDS}]*+)")
# A status, an errno or an exit code.
_CODE = re.compile(r"[^\d/@]*+\d{1,3}\W*")
# A memory address in a repr(). It often takes few values, but means nothing.
_ADDRESS = re.compile(r"0x[0-9a-fA-F]{9,}")
# Marks a blanked word. Masked text has no NUL.
_BLANK = "\0"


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
        return f"{self.blanks:x}-{sha256(self.pattern.encode()).hexdigest()[:16]}"

    @property
    def text(self) -> str:
        """The pattern as it is shown."""
        text = self.pattern.replace(_BLANK, "…")
        return text if len(text) <= MAX_PATTERN else f"{text[:MAX_PATTERN]}…"


def by_group(jobs: JobQuerySet, most: int | None = None) -> dict[tuple[str, ...], list[Cause]]:
    """Return the causes of each queue, task and error class, the largest first.

    With `most`, only a sample of that size is read. Every group gets an equal part of it.
    """
    groups = defaultdict(list)
    for pk, *group in jobs.order_by().values_list("pk", *GROUP).iterator():
        groups[tuple(group)].append(pk)
    samples = [shuffled(ids)[:most] for ids in sorted(groups.values(), key=len, reverse=True)]
    in_turn = filter(None, chain.from_iterable(zip_longest(*samples))) if most else chain(*samples)
    lines = first_lines(jobs.db, in_turn, most)
    return {
        group: tally((pk, lines[pk]) for pk in ids if pk in lines) for group, ids in groups.items()
    }


def like(example: Job, jobs: JobQuerySet, most: int | None = None) -> Cause:
    """Return the cause of a job, as it is among `jobs`; raise QueueError if it has no error."""
    if example.error_class or example.last_error:
        peers = jobs.filter(**{name: getattr(example, name) for name in GROUP})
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
        blanks = int(key.partition("-")[0], 16)
        if (cause := Cause(blanks, _blanked(parts, blanks), [])).key == key:
            return cause
    return None


def first_lines(alias: str, ids: Iterable[int], most: int | None) -> dict[int, str | None]:
    """Return the first line of the masked messages of up to `most` jobs; None for deleted jobs."""

    def line(job: Job, error: str) -> str:
        return " ".join(error_line(job, error).split(maxsplit=MOST_WORDS)[:MOST_WORDS])

    return read_masked(alias, ids, line, most)


def tally(lines: Iterable[tuple[int, str | None]]) -> list[Cause]:
    """Return the causes of these (id, line) pairs of one group, the largest first."""
    similar = defaultdict(list)
    for pk, line in lines:
        if line is not None:
            parts = _split(line)
            similar[tuple(parts[::2])].append((pk, parts))
    causes: dict[str, Cause] = {}
    for members in similar.values():
        columns = zip(*(parts[1::2] for _, parts in members), strict=True)
        blanks = sum(1 << place for place, words in enumerate(columns) if _is_variable(words))
        for pk, parts in members:
            pattern = _blanked(parts, blanks)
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


def _split(line: str) -> list[str]:
    """Return fixed text at the even indexes, and words that may be variable at the odd ones."""
    return _VARIABLE.split(line)[: 2 * MOST_WORDS + 1]


def _is_variable(words: Sequence[str]) -> bool:
    """Return whether to blank a word, given its value in each of the similar messages."""
    counts = Counter(words)
    if _ADDRESS.fullmatch(words[0]):
        return True
    # Among a handful of jobs, even order numbers take only a few values. But they seldom repeat.
    if 2 * len(counts) > len(words) and not all(map(_CODE.fullmatch, counts)):
        return True
    return sum(count for _, count in counts.most_common(FEW)) < COVERAGE * len(words)


def _blanked(parts: Sequence[str], blanks: int) -> str:
    return "".join(
        _BLANK if at % 2 and blanks >> at // 2 & 1 else part for at, part in enumerate(parts)
    )
