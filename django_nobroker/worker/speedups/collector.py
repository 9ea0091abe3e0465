"""Tunes the garbage collector of a dedicated worker process."""

from __future__ import annotations

import gc

# The threshold of the youngest generation: net allocations between two collections.
YOUNG_OBJECTS = 20_000


def raise_gc_threshold() -> None:
    """Collect garbage less often.

    The jobs of one claim are thousands of objects that are freed together: a collection before
    then would find all of them in use.
    """
    often, *seldom = gc.get_threshold()
    if often:
        gc.set_threshold(max(often, YOUNG_OBJECTS), *seldom)
