"""Splits a list of IDs, so that no statement or transaction handles too many."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar

T = TypeVar("T")


def chunked(ids: list[T], size: int) -> Iterator[list[T]]:
    """Yield the IDs in their order, up to `size` at a time."""
    return (ids[start : start + size] for start in range(0, len(ids), size))
