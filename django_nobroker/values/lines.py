"""Makes foreign text safe inside one line of a log, a title or a message."""

from __future__ import annotations


def in_a_line(text: str) -> str:
    """Return a text with escapes for line breaks, control and direction characters."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in text
    )
