"""Every use of a private API of Django, asgiref or logging.

Each function has a test that fails when the API changes, and a fallback that works without it.
"""

from __future__ import annotations

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import QuerySet


def atomic_depth(connection: BaseDatabaseWrapper) -> int:
    """Return the number of open atomic() blocks, including those of a TestCase."""
    return len(_atomic_blocks(connection))


def in_test_case(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a TestCase opened the current transaction, which then never commits."""
    return any(map(_is_from_test_case, _atomic_blocks(connection)))


def in_atomic_block(connection: BaseDatabaseWrapper) -> bool:
    """Return whether an atomic() block is open, not counting those of a TestCase."""
    blocks = _atomic_blocks(connection)
    return bool(blocks) and not _is_from_test_case(blocks[-1])


def _atomic_blocks(connection: BaseDatabaseWrapper) -> list[Any]:
    return getattr(connection, "atomic_blocks", [None] if connection.in_atomic_block else [])


def _is_from_test_case(block: Any) -> bool:
    return getattr(block, "_from_testcase", False)


def raw_delete(rows: QuerySet[Any]) -> int:
    """Delete rows with one statement, without loading them; return how many."""
    if delete := getattr(rows, "_raw_delete", None):
        # It returns None if no row can match.
        return delete(rows.db) or 0
    return rows.delete()[1].get(rows.model._meta.label, 0)
