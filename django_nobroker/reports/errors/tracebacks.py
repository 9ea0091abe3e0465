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

from ...values.failures import CUT, MAX_LINE, MAX_TRACEBACK

# Workers store groups that are nested up to five deep.
MAX_DEPTH = 6

_CAUSE = "The above exception was the direct cause of the following exception:"
_CONTEXT = "During handling of the above exception, another exception occurred:"
_HEADER = "Traceback (most recent call last):"
_UNINDENTED = re.compile(r"\n(?=\S)")
_NAME = re.compile(r"([\w.<>]++)(?:: |\n|$)")
_FRAME = re.compile(r'\n  File "([^"\n]*+)", line (\d++), in (.*+)(?:\n    (.*+))?')
# The first frame, link or member after a cut.
_RESUMED = re.compile(
    rf'\n(?:((?: ++\| )?)  File "|(?: ++\| )?\n(?: ++\| )?(?:{_CAUSE}|{_CONTEXT})| ++\+--)|\Z'
)
# The lines that a process pool puts around the traceback of its child.
_QUOTES = re.compile(
    rf'^[ |]*+(?:[\w.]+RemoteTraceback: \n[ |]*+"""|"""(?=[ |\n]++{_CAUSE}))\n', re.MULTILINE
)
# The frames through which a worker calls a job, if any others follow.
_WORKER_FRAMES = re.compile(
    rf'(?<={re.escape(_HEADER)})(?:\n((?:  \| )?)  File "[^"\n]*[/\\]'
    r'(?:django_nobroker|django[/\\_]tasks)[/\\].*+(?:\n\1    .*+)*+)+(?=\n\1  File ")'
    r'(?![^"]*+"[^"\n]*[/\\]django_nobroker[/\\])'
)
# What a cache miss raises.
_MISSES = ("KeyError", "IndexError", "AttributeError", "DoesNotExist")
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
    # Whether the next error only happened while this one was being handled.
    is_context: bool = False

    @property
    def frames(self) -> list[Frame]:
        """Its own frames, the innermost last."""
        return [Frame(*found) for found in _FRAME.findall(self.stack)]

    def chain(self) -> Iterator[Raised]:
        """Yield this error and all that it wraps on purpose, the outermost first."""
        left = [self]
        while left:
            yield (error := left.pop())
            left += [one for one in reversed(error.wrapped) if not one.is_context]

    def failing_frame(self) -> Frame | None:
        """Return the innermost frame of the project's own code, or else of any code."""
        frames = [frame for error in self.chain() for frame in error.frames]
        own = (frame for frame in reversed(frames) if not _LIBRARY.search(frame.path))
        return next(own, frames[-1] if frames else None)


def parse(text: str, error_class: str) -> Raised | None:
    """Return the error of a traceback; None if a whole text doesn't end with that class."""
    if not text or len(text) > MAX_TRACEBACK:
        return None
    if "RemoteTraceback: " in text:
        text = _QUOTES.sub("", text)
    text, *cuts = CUT.split(text) if "…" in text else [text]
    for mark, rest in zip(cuts[::2], cuts[1::2], strict=True):
        text = _joined(text, mark, rest)
    error, name = _chain(text, 0), error_class.rpartition(".")[2]
    if error and error.name != name:
        return Raised(name, "", "", [error]) if cuts else None
    return error


def without_worker_frames(text: str) -> str:
    """Return a traceback that starts at the job's own code."""
    return _WORKER_FRAMES.sub("", text)


def _joined(start: str, mark: str, end: str) -> str:
    """Join the parts of a cut traceback, without the word before the cut or a message after it.

    Either may be part of a secret that can't be recognized. The mark stays, for the redactor.
    """
    if words := start[-MAX_LINE:].rsplit(maxsplit=1)[-1:]:
        start = start.removesuffix(words[0]).rstrip(" |\n")
    resumed = next(_RESUMED.finditer(end))
    if (margin := resumed[1]) is not None:
        # These frames have lost their header. The outermost group's link has no margin.
        outer = "" if margin == _margin(1) else margin
        mark += f"\n{outer}\n{outer}{_CAUSE}\n{outer}\n{margin}{_HEADER}"
    return start + mark + end[resumed.start() :]


def _chain(text: str, depth: int) -> Raised | None:
    """Parse errors that led to each other, and return the last."""
    first, *rest = _links(depth).split(text)
    error = _error(first, depth)
    for link, block in zip(rest[::2], rest[1::2], strict=True):
        earlier, error = error, _error(block, depth)
        if not error and CUT.search(block):
            error = earlier
            continue
        # A cancellation is how asyncio enforces a timeout, and not the reason for it.
        if not error or not earlier or earlier.name == "CancelledError":
            continue
        earlier.is_context = link == _CONTEXT and not _replaces(error, earlier)
        if error.is_group:
            # A process pool raises a copy of a group, whose members have lost their causes.
            error = earlier if link == _CAUSE and _is_copy(error, earlier) else error
        elif not (earlier.is_context and earlier.name.endswith(_MISSES)):
            error.wrapped = [earlier]
            if link == _CONTEXT and _is_template_lookup(earlier):
                error.wrapped = [one for one in earlier.wrapped if one.is_context]
    return error


def _is_template_lookup(handled: Raised) -> bool:
    """Return whether Django caught the error while it tried a name as a key, attribute or index."""
    catcher = _FRAME.search(handled.stack)
    if not catcher or catcher[3] != "_resolve_lookup":
        return False
    return catcher[1].replace("\\", "/").endswith("django/template/base.py")


def _is_copy(group: Raised, original: Raised) -> bool:
    is_alike = (group.name, group.message) == (original.name, original.message)
    return is_alike and not any(member.stack for member in group.wrapped)


def _replaces(error: Raised, handled: Raised) -> bool:
    """Return whether an `except` block raised the error on purpose, only without `from`."""
    catcher = _FRAME.search(handled.stack)
    last = _FRAME.search(error.stack, error.stack.rfind('\n  File "'))
    if not catcher or not last:
        return False
    return last.group(1, 3) == catcher.group(1, 3) and "raise " in (last[4] or "")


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
