"""Reads a stored traceback: the errors that an error wraps, and the line that failed.

Another program may have written the text, so whatever isn't in Python's format is ignored. Nothing
that this module returns is masked.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

from ..values.failures import CUT, MAX_TRACEBACK

# Workers store groups that are nested up to five deep.
MAX_DEPTH = 6

_CAUSE = "The above exception was the direct cause of the following exception:"
_CONTEXT = "During handling of the above exception, another exception occurred:"
_HEADER = "Traceback (most recent call last):"
_UNINDENTED = re.compile(r"\n(?=\S)")
_NAME = re.compile(r"([\w.<>]++)(?:: |\n|$)")
_FRAME = re.compile(r'\n  File "([^"\n]*+)", line (\d++), in (.*+)(?:\n    (.*+))?')
# Installed packages, the standard library, generated code and this package.
_LIBRARY = re.compile(r"[/\\](?:\w+-packages|python3\.\d+t?|Lib|django_nobroker)[/\\]|^<")


class Frame(NamedTuple):
    """One entry of a traceback. `code` is empty if the source was not available."""

    path: str
    line: str
    function: str
    code: str

    @property
    def place(self) -> str:
        """The end of the path and the line number, such as "shop/tasks.py:17"."""
        return "/".join(re.split(r"[/\\]", self.path)[-2:]) + f":{self.line}"


@dataclass(slots=True)
class Raised:
    """An error in a traceback, with its members if it is a group, or else with its cause."""

    name: str
    message: str
    stack: str
    wrapped: list[Raised] = field(default_factory=list)
    is_group: bool = False

    @property
    def frames(self) -> list[Frame]:
        """Its own frames, the innermost last."""
        return [Frame(*found) for found in _FRAME.findall(self.stack)]

    def chain(self) -> Iterator[Raised]:
        """Yield this error and all that are behind it, the outermost first."""
        left = [self]
        while left:
            yield (error := left.pop())
            left += reversed(error.wrapped)

    def failing_frame(self) -> Frame | None:
        """Return the innermost frame of the project's own code, or else of any code."""
        frames = [frame for error in self.chain() for frame in error.frames]
        own = (frame for frame in reversed(frames) if not _LIBRARY.search(frame.path))
        return next(own, frames[-1] if frames else None)


def parse(text: str, error_class: str) -> Raised | None:
    """Return the error of a traceback; None unless the text is whole and ends with that class."""
    if not text or len(text) > MAX_TRACEBACK or CUT.search(text):
        return None
    error = _chain(text, 0)
    return error if error and error.name == error_class.rpartition(".")[2] else None


def _chain(text: str, depth: int) -> Raised | None:
    """Parse errors that led to each other, and return the last."""
    first, *rest = _links(depth).split(text)
    error = _error(first, depth)
    for link, block in zip(rest[::2], rest[1::2], strict=True):
        earlier, error = error, _error(block, depth)
        # A cancellation is how asyncio enforces a timeout, and not the reason for it.
        if not error or not earlier or error.is_group or earlier.name == "CancelledError":
            continue
        if link == _CAUSE or _replaces(error, earlier):
            error.wrapped = [earlier]
    return error


def _replaces(error: Raised, handled: Raised) -> bool:
    """Return whether an `except` block raised the error on purpose, only without `from`.

    Otherwise the handled error is unrelated, like the KeyError of a cache miss.
    """
    catcher, last = _FRAME.search(handled.stack), error.frames[-1:]
    if not catcher or not last:
        return False
    [(path, _, function, code)] = last
    return (path, function) == catcher.group(1, 3) and "raise " in code


def _error(text: str, depth: int) -> Raised | None:
    """Parse one error, or one group with its members."""
    level = max(depth, 1)
    head, is_group, members = text.partition(f"\n{'  ' * level}+-+{'-' * 16} 1 {'-' * 16}\n")
    if depth or is_group:
        head = f"\n{head}".replace(f"\n{_margin(level)}", "\n")[1:]
    stack = ""
    if head.partition("\n")[0].endswith(_HEADER) and (end := _UNINDENTED.search(head)):
        stack, head = head[: end.start()], head[end.end() :]
    if not (name := _NAME.match(head)):
        return None
    error = Raised(name[1].rpartition(".")[2], head[name.end() :], stack, is_group=bool(is_group))
    if is_group and level < MAX_DEPTH:
        blocks = re.split(rf"\n{'  ' * (level + 1)}\+--.*\n?", members)
        error.wrapped = [member for block in blocks if (member := _chain(block, level + 1))]
    return error


@cache
def _links(depth: int) -> re.Pattern[str]:
    margin = re.escape(_margin(depth))
    return re.compile(rf"\n{margin}\n{margin}({_CAUSE}|{_CONTEXT})\n{margin}\n")


def _margin(depth: int) -> str:
    return f"{'  ' * depth}| " if depth else ""
