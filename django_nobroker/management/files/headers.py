"""Tells a row of column names from a row of data, by comparing it with the rows below."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Container, Sequence
from enum import Enum, auto
from itertools import starmap
from typing import NamedTuple

from .columns import NUMBERS
from .vocabulary import is_common, is_rarely_a_value

# Kinds of values that are rarely the name of a column.
KINDS = {
    "email": re.compile(r".+@.+\..+"),
    "URL or path": re.compile(r"(\w+:)?[/\\].+"),
    "date, time, amount or phone number": re.compile(r"\W*\d[\d\WTZ]*"),
    "UUID or hash": re.compile(r"(?=.*\d)[\da-f-]{7,}", re.IGNORECASE),
    "file or host name": re.compile(r"\S+\.[a-z][a-z\d]{1,3}", re.IGNORECASE),
    "boolean": re.compile(r"true|false", re.IGNORECASE),
}
MISSING = re.compile(r"[^\w#%]*|n/?a|nan|none|null|unknown", re.IGNORECASE)
# As in cus_4QFJ or INV-7.
PREFIX = re.compile(r"[a-z]+[_:-]", re.IGNORECASE)
PLACEHOLDER = re.compile(r"[a-z]|(col|column|field)[ _]?\d+", re.IGNORECASE)
NUMBERED = re.compile(r"\D+\d?")
# The code of a country, state, currency or airport.
CODE = re.compile(r"[A-Z]{2,3}")
# Fewer values than this may share a pattern by chance.
MIN_VALUES = 3
# A name may sort before fewer values than this by chance.
MIN_SORTED = 20


class HeaderKind(Enum):
    """What a row appears to be."""

    # It has only known column names, or has words above numbers, dates or the like.
    HEADER = auto()
    # It has plain words, or differs from the rows below in a way that data rarely does.
    PLAUSIBLE = auto()
    # It has values like those of the rows below, or values that do not look like names.
    DATA = auto()


class Column(NamedTuple):
    """A cell of the row in question, and the values below it that aren't missing."""

    name: str
    values: Sequence[str]


class Table(NamedTuple):
    """The columns whose cell in that row isn't empty."""

    columns: Sequence[Column]
    # Those whose name is neither expected nor a common name of a column.
    unknown: Sequence[Column]


class Rule(NamedTuple):
    """A verdict on a row, and when it applies."""

    applies: Callable[[Table], bool]
    kind: HeaderKind
    # A file that this rule decides, with " / " between its rows.
    example: str


# The first rule that applies decides.
RULES = (
    Rule(
        lambda table: any(starmap(_is_data, table.unknown)),
        HeaderKind.DATA,
        "ann@example.com / bob@example.com",
    ),
    Rule(
        lambda table: not table.unknown,
        HeaderKind.HEADER,
        "name,city / Ann,Oslo",
    ),
    Rule(
        lambda table: any(starmap(_has_another_kind, table.columns)),
        HeaderKind.HEADER,
        "Wingspan / 31 / 45",
    ),
    Rule(
        lambda table: any(starmap(_stands_out, table.columns)),
        HeaderKind.PLAUSIBLE,
        "Bird / Owl / Owl / Owl / Jay / Jay / Jay",
    ),
    Rule(
        lambda table: _is_spelled_differently(table.columns),
        HeaderKind.PLAUSIBLE,
        "bird / Owl / Jay",
    ),
    Rule(
        lambda table: _repeats_a_value(table.unknown, table.columns),
        HeaderKind.DATA,
        "Owl / Jay / Owl",
    ),
    Rule(
        lambda table: any(starmap(_is_like_values, table.unknown)),
        HeaderKind.DATA,
        "Acme Ltd / Initech Ltd / Globex Ltd",
    ),
    Rule(
        lambda table: _capitals_are_codes(table.unknown),
        HeaderKind.DATA,
        "NOK / EUR / USD / CHF",
    ),
    Rule(
        lambda table: all(starmap(_is_plain, table.unknown)),
        HeaderKind.PLAUSIBLE,
        "Bird / Owl / Jay",
    ),
)


def judge(
    row: Sequence[str], below: Sequence[Sequence[str]], expected: Container[str] = ()
) -> HeaderKind:
    """Return whether a row is the header of the rows below, which have the same width."""
    table = table_of(row, below, expected)
    for rule in RULES:
        if rule.applies(table):
            return rule.kind
    return HeaderKind.DATA


def table_of(
    row: Sequence[str], below: Sequence[Sequence[str]], expected: Container[str] = ()
) -> Table:
    """Return the columns that the rules look at."""
    columns = []
    unknown = []
    for name, *values in zip(row, *below, strict=True):
        if not name:
            continue
        column = Column(name, [value for value in values if not MISSING.fullmatch(value)])
        columns.append(column)
        if name not in expected and not is_common(name):
            unknown.append(column)
    return Table(columns, unknown)


def is_typed(text: str) -> bool:
    """Return whether a value is more than plain words."""
    return _kind(text) is not None or any(map(str.isdigit, text))


def _is_data(name: str, values: Sequence[str]) -> bool:
    if any(number.match(name) for number in NUMBERS.values()):
        return True
    prefix = PREFIX.match(name)
    if prefix and values and all(value.startswith(prefix[0]) for value in values):
        return True
    if not is_typed(name):
        return False
    # Months as column names have plain numbers below them.
    others = [value for value in values if not NUMBERS["."].match(value)]
    if _kind(name) is not None and _kind(name) in map(_kind, others):
        return True
    return _without_digits(name) in map(_without_digits, values)


def _repeats_a_value(unknown: Sequence[Column], columns: Sequence[Column]) -> bool:
    cells = {value.casefold() for column in columns for value in column.values}
    return any(column.name.casefold() in cells for column in unknown)


def _is_like_values(name: str, values: Sequence[str]) -> bool:
    """Return whether there is evidence that plain words are the first value of their column."""
    words = {*name.casefold().split()}
    # As in "Acme Ltd" above "Initech Ltd".
    sharing = sum(not words.isdisjoint(value.casefold().split()) for value in values)
    if len(words) > 1 and sharing > len(values) / 2:
        return True
    column = [name, *values]
    return len({*values}) >= MIN_SORTED and column == sorted(column, key=str.casefold)


def _capitals_are_codes(columns: Sequence[Column]) -> bool:
    # Names in capitals, such as "CCY,DESK", are not all like the codes below them.
    capitals = [column for column in columns if column.name.isupper()]
    return bool(capitals) and all(starmap(_is_code, capitals))


def _is_code(name: str, values: Sequence[str]) -> bool:
    is_alike = all(CODE.fullmatch(one) and len(one) == len(name) for one in (name, *values))
    return is_alike and len(values) >= MIN_VALUES


def _is_plain(name: str, values: Sequence[str]) -> bool:
    # "acct.name" is not a file name.
    is_path = "." in name and "@" not in name and is_common(name.rpartition(".")[2])
    if MISSING.fullmatch(name) or (_kind(name) is not None and not is_path):
        return False
    # A number may follow a name, as in "Address 2".
    if NUMBERED.fullmatch(name):
        return True
    # Any other text with digits is likely to be a value, if the values below it have digits too.
    return not (values and all(map(is_typed, values)))


def _has_another_kind(name: str, values: Sequence[str]) -> bool:
    if name in values or MISSING.fullmatch(name):
        return False
    return sum(_kind(value) not in (None, _kind(name)) for value in values) > len(values) / 2


def _stands_out(name: str, values: Sequence[str]) -> bool:
    if name in values or MISSING.fullmatch(name):
        return False
    if is_rarely_a_value(name):
        return sum(map(is_common, values)) <= len(values) / 2
    counts = Counter(values).values()
    # In a column of categories, only the name occurs once.
    if len(counts) > 1 and min(counts) >= MIN_VALUES:
        return True
    return name.isalpha() and len(values) >= MIN_VALUES and not any(map(str.isalpha, values))


def _is_spelled_differently(columns: Sequence[Column]) -> bool:
    names = [name for name, _ in columns]
    if all(map(PLACEHOLDER.fullmatch, names)):
        return True
    differs = [bool(values) and _case(name) not in map(_case, values) for name, values in columns]
    if all(name.isidentifier() and name[0].islower() for name in names):
        return any(differs)
    return all(differs) and (len(names) > 1 or names[0].istitle())


def _kind(text: str) -> str | None:
    return next((kind for kind, pattern in KINDS.items() if pattern.fullmatch(text)), None)


def _case(text: str) -> tuple[bool, ...]:
    return text.islower(), text.isupper()


def _without_digits(text: str) -> str:
    return re.sub(r"\d+", "0", text)
