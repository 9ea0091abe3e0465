"""Converts between ukue's payloads, which are bytes, and the JSON text in a job's row.

`to_bytes(from_bytes(data))` is `data`, whatever it contains.
"""

from __future__ import annotations

import base64
from contextlib import suppress

from ..values import payloads

# A payload that is an object with only this key stands for binary data.
BINARY = "$base64"


def from_bytes(data: bytes) -> str:
    """Return the JSON to store for bytes of unknown kind: an object or array, text, or binary."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return from_binary(data)
    return from_json(text) if text.lstrip().startswith(("{", "[")) else payloads.encode(text)


def from_binary(data: bytes) -> str:
    """Return the JSON to store for binary data."""
    return payloads.encode({BINARY: base64.b64encode(data).decode()})


def from_json(text: str) -> str:
    """Return JSON text unchanged, or as a JSON string if it would not survive otherwise."""
    data = text.encode()
    with suppress(ValueError):
        payloads.decode(text)
        fits = len(data) <= payloads.MAX_BYTES and not payloads.is_too_deep(text)
        if fits and to_bytes(text) == data:
            return text
    return payloads.encode(text)


def to_bytes(text: str) -> bytes:
    """Return what a ukue program receives for the payload column of a job."""
    with suppress(ValueError, TypeError):
        value = payloads.decode(text)
        if isinstance(value, str):
            return value.encode(errors="surrogatepass")
        if isinstance(value, dict) and list(value) == [BINARY]:
            return base64.b64decode(value[BINARY], validate=True)
    return text.encode()
