"""How one term of the admin's search is compared with a text.

A word that may identify a customer matches only as a whole, because people cancel all the jobs
that a search lists. The patterns apply to lowercase text, and must mean the same in Python,
PostgreSQL, MariaDB and MySQL. Typed text enters a pattern only through `re.escape`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...compat import cached_property

# A word with a digit, an address, or a name with a value. A date may be the start of a time.
_IDENTIFIER = re.compile(r"(?!\d{4}-\d\d-\d\d(t[\d:]*)?$).*[0-9@=]")
# A name with a value that has no quotes. It also finds that value as a whole string.
_PAIR = re.compile(r"""(?P<name>\w+)=(?P<value>[^"']+)""")
_HEX = "[0-9a-f]"
# Not \w: it differs between the databases, and Chinese has no spaces around a number.
_LETTER = "[0-9a-z]"
_ADDRESS = "[-+_0-9a-z\u00df-\u024f]"
_AFTER_SLUG = f"(?![-._]?{_LETTER})"

# What makes a number a part of something else: a decimal, a negative number or a UUID.
_BEFORE_NUMBER = ("[0-9][.]", "^-", r"[\x00 =:,(\[]-", f"{_HEX}{{4}}-{_HEX}{{4}}-")
_AFTER_NUMBER = f"(?![-.][0-9]|-{_HEX}{{4}}-{_HEX}{{4}}-)"
_BEFORE_LINE_NUMBER = ("[,:] line ", "[.]py:")
# A number that could be a part of a date or a time.
_DATE_PART = re.compile(r"([0-9]{1,2}|(19|20)[0-9]{2})\b")

# What may stand between a name and its number, as in `order #7`, `order_ids=[3, 7]`,
# `"order": {"id": 7}` and `Order with id 7`.
_GAP = r"""[- _"'=:#/()\{\\]{0,6}"""
ID_WORDS = ("id", "pk", "no", "number", "object")
_ID = f"(?:(?: with)?{_GAP}(?:{'|'.join(ID_WORDS)})s?)"
_LIST = r"""(?:\[(?:[0-9"', ]*["', ])?)?"""


@dataclass(frozen=True)
class Term:
    """A text, and what may surround it. By default, it matches any part of a word."""

    text: str
    # Lookbehinds that are tested after the first character, so that engines can skip ahead to it.
    before: str = ""
    after: str = ""

    @property
    def is_whole(self) -> bool:
        """Whether it matters what surrounds the text."""
        return bool(self.before or self.after)

    @property
    def required(self) -> str:
        """The part of the text that every match contains."""
        pair = _PAIR.fullmatch(self.text) if self.is_whole else None
        return pair["value"] if pair else self.text

    def pattern(self, form: str) -> str:
        """Return the regular expression for one lowercase spelling of the text."""
        # Arguments are shown with double quotes, and most errors have single ones.
        rest = re.sub("[\"']", "[\"']", re.escape(form[1:]))
        if pair := _PAIR.fullmatch(form):
            name, value = re.escape(pair["name"][1:]), re.escape(pair["value"])
            rest = f"(?:{rest}|{name}=[\"']{value}[\"'])"
        # The lookbehinds come last, or MySQL times out on a long list of numbers.
        return f"{re.escape(form[:1])}(?={rest}{self.after}){self.before}"

    def is_in(self, folded: str) -> bool:
        """Return whether a case-folded text contains the term."""
        if self.is_whole:
            return bool(self._compiled.search(folded))
        return self.text.casefold() in folded

    @cached_property
    def _compiled(self) -> re.Pattern[str]:
        return re.compile(self.pattern(self.text.casefold()))


def unquoted(text: str) -> Term:
    """Return the term for a text without quotes: no identifier may continue past its ends."""
    words = text.lower().split() or [""]
    before = _before(words[0]) if _IDENTIFIER.match(words[0]) else ""
    return Term(text, before, _after(words[-1]) if _IDENTIFIER.match(words[-1]) else "")


def argument(text: str) -> Term:
    """Return the term for a string in a call. Any single word there may identify a customer."""
    if re.fullmatch(r"\w([-.\w]*\w)?", text) and any(map(str.isalpha, text)):
        return Term(text, _before_slug(), _AFTER_SLUG)
    return unquoted(text)


def labelled(name: str, key: str) -> Term:
    """Return the term for a name that is followed by this key, as in `order_id=42`."""
    value = f"{re.escape(key.lower())}{_after(key.lower())}"
    # A model's label and its key may be two arguments, as in `("shop.Order", 42)`.
    comma = f"(?<=[.]{re.escape(name.lower())})[\"'],"
    return Term(name, _not_after("[a-z]"), f"(?:s|{comma})?{_ID}?{_GAP}{_LIST}{value}")


def with_any_id(name: str) -> Term:
    """Return the term for a name that is followed by any numeric ID, as in `order_id=7`."""
    suffix = "" if name.lower().endswith(("_id", "_pk")) else _ID
    return Term(name, _not_after("[a-z]"), f"{suffix}{_GAP}{_LIST}[0-9]")


def _before(word: str) -> str:
    if not re.match(r"\w", word):
        return ""
    if re.match(r"\w+=", word):
        return _not_after("[_0-9a-z]")
    if _is_address_or_slug(word):
        return _before_slug()
    others = [*_BEFORE_NUMBER, *_BEFORE_LINE_NUMBER] if re.match(r"[0-9]+\b", word) else []
    if _DATE_PART.match(word):
        others.append("[0-9][-:/]")
    # In stored JSON, a character outside ASCII ends with a hexadecimal digit.
    start = rf"(?:{_not_after(_LETTER)}|(?<=\\u{_HEX}{{4}}.))"
    return start + "".join(f"(?<!{one}.)" for one in others)


def _before_slug() -> str:
    return f"{_not_after(_ADDRESS)}(?<!{_LETTER}[.'].)"


def _not_after(characters: str) -> str:
    # The letter of an escaped line break or tab belongs to no word.
    return rf"(?:(?<!{characters}.)|(?<=\\[nrt].))"


def _after(word: str) -> str:
    if not word[-1].isalnum():
        return ""
    if _is_address_or_slug(word):
        return _AFTER_SLUG
    if _DATE_PART.fullmatch(word):
        return f"(?!{_LETTER}|[:/][0-9]){_AFTER_NUMBER}"
    # The first group of a UUID is often used as its short form.
    is_number = word[-1].isdecimal() and not re.fullmatch(f"(?=.*[a-f]){_HEX}{{8}}", word)
    return f"(?!{_LETTER}){_AFTER_NUMBER if is_number else ''}"


def _is_address_or_slug(word: str) -> bool:
    return "@" in word or not re.search("[0-9]", word)
