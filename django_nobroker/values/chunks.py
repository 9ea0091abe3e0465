"""Splits a list of IDs, so that no statement or transaction handles too many."""

from __future__ import annotations

from collections.abc import Iterator


def chunked(ids: list[int], size: int) -> Iterator[list[int]]:
    """Yield the IDs in their order, up to `size` at a time."""
    return (ids[start : start + size] for start in range(0, len(ids), size))
