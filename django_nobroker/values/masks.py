"""Masks secrets in a payload, and restores them when an edited payload is saved.

A mask stands for one value, and is restored only under a secret key: anywhere else the value would
be shown. `positions` are the indexes of the secret values in a task payload's "args" list; they
are treated like values under secret keys.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any
from urllib.parse import quote, quote_plus

from ..exceptions import SerializationError
from . import payloads
from .failures import CUT

# A value is secret if its key contains one of these, ignoring case and punctuation.
SECRET_KEYS = (
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "apikey",
    "accesskey",
    "privatekey",
    "authorization",
    "credential",
    "cookie",
    "sessionid",
    "signature",
    "cardnumber",
    "cvv",
    "iban",
)
# The key of encoded data that may contain secrets, such as a pickle. It is always masked.
OPAQUE = "__opaque__"
MASK = "●●●●●●"

_NUMBERED = re.compile(rf"{MASK} (\d{{1,9}})\Z")
# A string or a number in JSON.
_SCALAR = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?\d[\d.e+-]*')
_PUNCTUATION = re.compile(r"[^0-9a-z]+")
# Shorter secrets occur in any text by chance.
_SHORTEST_SECRET = 4
# Replacing more secrets than this in a text takes too long.
_MOST_WORDS = 1000


def mask(value: Any, keys: Sequence[str], positions: Container[int] = ()) -> Any:
    """Return a JSON value with a numbered mask for each value under a secret key."""
    numbers = iter(range(1, 2**31))
    return _replaced(value, keys, lambda hidden: f"{MASK} {next(numbers)}", positions)


def unmask(edited: Any, original: Any, keys: Sequence[str], positions: Container[int] = ()) -> Any:
    """Return an edited value with each mask replaced by the original's secret.

    Raises SerializationError for an unknown mask, or one that is not under a secret key.
    """
    hidden = list(secrets_in(original, keys, positions))

    def put_back(value: Any) -> Any:
        number = _number_of(value)
        if number is None:
            _refuse_masks(value)
            return value
        if not 1 <= number <= len(hidden):
            raise SerializationError(f"{value} does not match any masked value.")
        return hidden[number - 1]

    restored = _replaced(edited, keys, put_back, positions)
    _refuse_masks(_replaced(edited, keys, lambda value: None, positions))
    return restored


def compared(
    edited: Any, original: Any, keys: Sequence[str], mark: str, positions: Container[int] = ()
) -> Any:
    """Return an edited value, its secrets masked as in the original, and `mark` for new ones."""
    known = list(secrets_in(original, keys, positions))

    def masked(value: Any) -> str:
        return f"{MASK} {known.index(value) + 1}" if value in known else mark

    return _replaced(edited, keys, masked, positions)


def secrets_in(value: Any, keys: Sequence[str], positions: Container[int] = ()) -> Iterator[Any]:
    """Return the values under secret keys, in the order in which `mask` numbers them."""
    found: list[Any] = []
    _replaced(value, keys, found.append, positions)
    yield from found


def words_of(
    payload_text: str, keys: Sequence[str], positions: Container[int] = ()
) -> list[str] | None:
    """Return the forms in which an error may contain the secrets of a payload, longest first.

    None if the payload is too deep to search, or if there are too many.
    """
    if payloads.is_too_deep(payload_text):
        return None
    try:
        payload = payloads.decode(payload_text)
    except SerializationError:
        # No handler ever got it, and the error only says that it is not JSON.
        return []
    words = {word for secret in secrets_in(payload, keys, positions) for word in _words(secret)}
    return sorted(words, key=len, reverse=True) if len(words) <= _MOST_WORDS else None


def hide(text: str, words: Sequence[str], *, is_cut: bool = False) -> str:
    """Return a text, such as an error, with these words masked; the longest must come first.

    Next to a cut, and at the end of a text that `is_cut`, a part of a word may remain. So the
    length of the longest word is left out there.
    """
    if not words:
        return text
    longest = len(words[0])
    # Pieces of the text, and between them the marks of the cuts.
    pieces = CUT.split(text)
    for place in range(0, len(pieces), 2):
        piece = pieces[place]
        for word in words:
            piece = piece.replace(word, MASK)
        if place > 0:
            piece = piece[longest:]
        if place < len(pieces) - 1 or is_cut:
            piece = piece[:-longest]
        pieces[place] = piece
    return "".join(pieces)


def hide_inside(value: Any, words: Sequence[str]) -> Any:
    """Return a JSON value with these words masked in all its keys, strings and numbers."""

    def replace(match: re.Match[str]) -> str:
        text = str(json.loads(match[0]))
        hidden = hide(text, words)
        return match[0] if hidden == text else json.dumps(hidden)

    encoded = json.dumps(value) if words else ""
    words = [word for word in words if json.dumps(word)[1:-1] in encoded]
    return json.loads(_SCALAR.sub(replace, encoded)) if words else value


def marked(edited: Any, keys: Sequence[str], mark: str, positions: Container[int] = ()) -> Any:
    """Return an edited value with `mark` for each new secret; its masks stay as they are."""
    return _replaced(
        edited, keys, lambda value: mark if _number_of(value) is None else value, positions
    )


def plain_key(key: str) -> str:
    """Return the letters and digits of a key, in lower case: `API-Key` and `api_key` are one."""
    return _PUNCTUATION.sub("", key.lower())


def is_secret(key: str, keys: Sequence[str]) -> bool:
    """Return whether a key or parameter name contains one of `keys`."""
    plain = plain_key(key)
    return key in keys or any(part in plain for part in keys)


def _replaced(
    value: Any, keys: Sequence[str], replace: Callable[[Any], Any], positions: Container[int] = ()
) -> Any:
    """Return a copy of a JSON value with `replace` applied to each secret, in document order."""
    root = [value]
    args = value.get("args") if isinstance(value, dict) else None
    # Iterative, because the deepest valid payload would exceed the recursion limit.
    stack: list[tuple[Any, Any, bool]] = [(root, 0, False)]
    while stack:
        parent, place, secret = stack.pop()
        item = parent[place]
        if secret:
            parent[place] = replace(item)
        elif isinstance(item, dict):
            parent[place] = item.copy()
            stack += [(parent[place], key, is_secret(key, keys)) for key in reversed(item)]
        elif isinstance(item, list):
            parent[place] = item.copy()
            indexes = reversed(range(len(item)))
            stack += [(parent[place], at, item is args and at in positions) for at in indexes]
    return root[0]


def _number_of(value: Any) -> int | None:
    found = _NUMBERED.match(value) if isinstance(value, str) else None
    return int(found[1]) if found else None


def _refuse_masks(value: Any) -> None:
    """Raise SerializationError if a mask is anywhere in this value."""
    if _number_of(value) is not None:
        raise SerializationError(
            f"{value} cannot be moved to a place where its value would be visible."
        )
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _refuse_masks(item)


def _words(secret: Any) -> Iterator[str]:
    """Return the forms in which an error may contain a secret, or any value inside it."""
    if isinstance(secret, dict | list):
        for item in secret.values() if isinstance(secret, dict) else secret:
            yield from _words(item)
    elif not isinstance(secret, bool) and secret is not None:
        text = str(secret)
        quoted = (repr(text), json.dumps(text), json.dumps(text, ensure_ascii=False))
        if len(text) >= _SHORTEST_SECRET:
            raw = text.encode(errors="replace")
            yield from (text, quote(raw), quote_plus(raw), repr(raw)[2:-1])
            yield from (each[1:-1] for each in quoted)
