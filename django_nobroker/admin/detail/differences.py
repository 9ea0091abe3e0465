"""A line diff, to preview an edit before it is saved."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from typing import NamedTuple

# Context lines around each change, and the maximum lines shown.
CONTEXT_LINES = 3
SHOWN = 1000
_HUNK_HEADER = re.compile(r"@@ -(\d+)(?:,\d+)? \+(\d+)")


class Line(NamedTuple):
    """A diff line with its old and new line numbers. Both None marks omitted lines."""

    old: int | None
    new: int | None
    text: str


def differences(before: str, after: str) -> list[Line]:
    """Return the changed lines with context, or [] if the texts are equal."""
    found = []
    for line in _lines(before, after):
        found.append(line)
        if len(found) >= SHOWN:
            return [*found, Line(None, None, "")]
    return found


def _lines(before: str, after: str) -> Iterator[Line]:
    old = new = 0
    compared = difflib.unified_diff(
        before.split("\n"), after.split("\n"), n=CONTEXT_LINES, lineterm=""
    )
    for number, line in enumerate(compared):
        place = _HUNK_HEADER.match(line)
        if number < 2:
            # Skip the ---/+++ file headers.
            continue
        if place:
            old, new = int(place[1]), int(place[2])
            if number > 2:
                yield Line(None, None, "")
            continue
        sign, text = line[:1], line[1:]
        yield Line(old if sign != "+" else None, new if sign != "-" else None, text)
        old += sign != "+"
        new += sign != "-"
