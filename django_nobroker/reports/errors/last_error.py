"""A job's last error in a few lines: its message, and the error behind it.

Every text is masked as a whole before it is shortened or compared, so no line depends on a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from django.db.models import Max
from django.db.models.functions import Left

from ...compat import cached_property
from ...db.fields import RawTextField
from ...models import Attempt
from ...models.membership import Among
from ...output.texts import JobTexts
from ...values.failures import CUT, MAX_MESSAGE, MAX_TRACEBACK, Failure
from . import tracebacks
from .tracebacks import Frame, Raised

# The most lines that are shown below the first line of a message.
MOST_DETAILS = 10
# A message that explains nothing by itself: that of a bare assert, or of a KeyError.
_BARE = re.compile(r"|'[^']*'|\d+")
# IDs, paths and addresses, but no status codes.
_IDS = re.compile(r"(?<!\S)\S*?(?:[/@]|\d{4}|[a-z]\d)\S*")


class _Handled(str):
    """A line about an error that was only being handled when the job failed."""


@dataclass
class LastError:
    """The last error of a job. `message` is already masked, and `traceback` is not."""

    error_class: str
    message: str
    traceback: str
    texts: JobTexts

    @property
    def line(self) -> str:
        """The first line of the message, without the class, which is shown separately."""
        return self._lines[0]

    @cached_property
    def details(self) -> list[str]:
        """The message's second line, then what the traceback adds."""
        return [*self._lines[1:], *self.behind][:MOST_DETAILS]

    @cached_property
    def behind(self) -> list[str]:
        """The wrapped errors that the message doesn't quote, and the code behind a bare message."""
        if self._raised is None:
            return []
        return list(self._behind(self._raised, self._lines))[:MOST_DETAILS]

    @property
    def handled(self) -> set[int]:
        """The positions of the lines about handled errors, in `line` (if any) and `details`."""
        lines = filter(None, [self.line, *self.details])
        return {at for at, line in enumerate(lines) if isinstance(line, _Handled)}

    @property
    def frame(self) -> Frame | None:
        """The masked line of code that failed."""
        frame = self._raised.failing_frame() if self._raised else None
        return frame and Frame(*map(self.texts.text, frame))

    @cached_property
    def _lines(self) -> list[str]:
        name = self.error_class.rpartition(".")[2]
        return _two_lines("" if self.message == name else self.message.removeprefix(f"{name}: "))

    @cached_property
    def _raised(self) -> Raised | None:
        return tracebacks.parse(self.traceback, self.error_class)

    def _behind(self, error: Raised, lines: list[str]) -> Iterator[str]:
        """Yield what there is to add to these lines of an error."""
        said, kind = " ".join(lines), str
        while error.wrapped and not error.is_group:
            if error.wrapped[0].is_context:
                yield from map(kind, self._code(error, lines))
                kind = _Handled
            [error] = error.wrapped
            # Most libraries quote the error that they wrap. What is already shown needs no masking.
            message = error.message.strip()
            lines = [message] if message in said else self._lines_of(error)
            is_quoted = all((line or error.name) in said for line in lines)
            if not is_quoted and not error.is_group:
                yield from map(kind, _named(error, lines))
                said = " ".join([said, *lines])
        last = self._members(error) if error.is_group else self._code(error, lines)
        # The lines of a group's members may already be marked.
        yield from last if kind is str else map(kind, last)

    def _lines_of(self, error: Raised) -> list[str]:
        return _two_lines(CUT.split(self.texts.message(error.name, error.message))[0])

    def _code(self, error: Raised, lines: list[str]) -> Iterator[str]:
        """Yield the line that failed, if the message explains nothing."""
        if _BARE.fullmatch(lines[0]) and (frame := error.failing_frame()) and frame.code:
            yield self.texts.text(frame.code).strip()

    def _members(self, group: Raised) -> Iterator[str]:
        """Yield each kind of member once, whatever their number and order."""
        kinds: dict[str, list[str]] = {}
        for member in group.wrapped:
            lines = self._lines_of(member)
            own = [] if member.is_group else _named(member, lines)
            own += self._behind(member, lines)
            kinds.setdefault(_IDS.sub("", " ".join(own)), own)
        for kind in sorted(kinds):
            yield from kinds[kind]


def last_tracebacks(alias: str, messages: Mapping[int, str | None]) -> dict[int, str]:
    """Return the start of the traceback of each job, given the jobs' last errors by ID.

    Some errors, such as an expiry, have no attempt. An earlier traceback doesn't explain those.
    """
    wanted = {pk: message[:MAX_MESSAGE] for pk, message in messages.items() if message}
    attempts = Attempt.objects.using(alias)
    newest = attempts.filter(job__in=wanted).values("job").annotate(last=Max("pk"))
    if not (ids := list(newest.values_list("last", flat=True))):
        return {}
    rows = attempts.filter(Among(ids)).values_list(
        "job",
        Left("message", MAX_MESSAGE, output_field=RawTextField()),
        Left("traceback", MAX_TRACEBACK + 1, output_field=RawTextField()),
    )
    return {pk: text for pk, message, text in rows if text and message == wanted[pk]}


def attempt_failures(
    alias: str, ids: list[int], length: int, *, with_tracebacks: bool
) -> dict[int, list[Failure]]:
    """Return the distinct errors of each job's attempts, with `length` characters of the message.

    Tracebacks are large and mostly alike, so only a job's newest error of each class has one.
    """
    attempts, text = Attempt.objects.using(alias), RawTextField()
    rows = attempts.filter(job__in=ids).values_list(
        "pk", "job", "error_class", Left("message", length, output_field=text)
    )
    # Sorted here, so that the planner doesn't walk the primary key.
    rows_in_order = sorted(rows)
    distinct = {(job, name, message or ""): pk for pk, job, name, message in rows_in_order}
    newest = {(job, name): pk for pk, job, name, _ in rows_in_order}
    fetched = {}
    if newest and with_tracebacks:
        start = Left("traceback", MAX_TRACEBACK + 1, output_field=text)
        fetched = dict(attempts.filter(Among(newest.values())).values_list("pk", start))
    found: dict[int, list[Failure]] = {}
    for (job, name, message), pk in distinct.items():
        found.setdefault(job, []).append(Failure(name, message, fetched.get(pk) or ""))
    return found


def _named(error: Raised, lines: list[str]) -> list[str]:
    return [f"{error.name}: {lines[0]}" if lines[0] else error.name, *lines[1:]]


def _two_lines(message: str) -> list[str]:
    """Return the first line, and the second if there is one. Indented JSON counts as one line."""
    first, _, rest = message.strip().partition("\n")
    second = rest.strip().partition("\n")[0]
    if any(line.endswith(("{", "[")) for line in (first, second)):
        second = " ".join(rest.split())
    return [first, second] if second else [first]
