"""Tells a row of column names from a row of data, by comparing it with the rows below."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum, auto

from .columns import NUMBERS

# Kinds of values that are rarely the name of a column.
KINDS = {
    "email": re.compile(r".+@.+\..+"),
    "URL or path": re.compile(r"(\w+:)?[/\\].+"),
    "date, time, amount or phone number": re.compile(r"\W*\d[\d\WTZ]*"),
    "UUID or hash": re.compile(r"(?=.*\d)[\da-f-]{7,}", re.IGNORECASE),
    "boolean": re.compile(r"true|false", re.IGNORECASE),
}
MISSING = re.compile(r"\W*|n/?a|nan|none|null|unknown", re.IGNORECASE)
# In a table that has only words, nothing else distinguishes "Name,City" from "Ann,Bonn".
COMMON_NAME = re.compile(
    r".*name|(.*[ _])?(id|code|key|type)|address|category|city|comments?|company|country|customer"
    r"|description|e-?mail|label|language|message|notes?|product|role|status|subject|text|title"
    r"|value",
    re.IGNORECASE,
)


class Verdict(Enum):
    """What a row appears to be."""

    HEADER = auto()
    # Written like column names, although data could look the same.
    PLAUSIBLE = auto()
    DATA = auto()


def judge(row: Sequence[str], below: Sequence[Sequence[str]]) -> Verdict:
    """Return whether a row is the header of the rows below, which have the same width."""
    columns = [
        (name, [value for value in values if not MISSING.fullmatch(value)])
        for name, *values in zip(row, *below, strict=True)
        if name
    ]
    if any(_is_data(name, values) for name, values in columns):
        return Verdict.DATA
    if any(_stands_out(name, values) for name, values in columns):
        return Verdict.HEADER
    if all(_is_written_like_a_name(name, values) for name, values in columns):
        return Verdict.PLAUSIBLE
    return Verdict.DATA


def is_typed(text: str) -> bool:
    """Return whether a value is more than plain words."""
    return _kind(text) is not None or any(map(str.isdigit, text))


def _is_data(name: str, values: Sequence[str]) -> bool:
    if any(number.match(name) for number in NUMBERS.values()):
        return True
    if not is_typed(name):
        return False
    # Months as column names have plain numbers below them.
    others = [value for value in values if not NUMBERS["."].match(value)]
    if _kind(name) is not None and _kind(name) in map(_kind, others):
        return True
    return _without_digits(name) in map(_without_digits, values)


def _stands_out(name: str, values: Sequence[str]) -> bool:
    if name in values or MISSING.fullmatch(name):
        return False
    if COMMON_NAME.fullmatch(name):
        return True
    if is_typed(name):
        return _kind(name) is None and bool(values) and all(map(_kind, values))
    return sum(map(is_typed, values)) > len(values) / 2


def _is_written_like_a_name(name: str, values: Sequence[str]) -> bool:
    if name in values:
        return False
    if name.isidentifier() and (name[0].islower() or "_" in name or len(name) == 1):
        return True
    return bool(values) and _case(name) not in map(_case, values)


def _kind(text: str) -> str | None:
    return next((kind for kind, pattern in KINDS.items() if pattern.fullmatch(text)), None)


def _case(text: str) -> tuple[bool, bool]:
    return text.islower(), text.isupper()


def _without_digits(text: str) -> str:
    return re.sub(r"\d+", "0", text)
