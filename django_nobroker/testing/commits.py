"""Runs jobs' `on_commit()` callbacks in a TestCase, whose transaction never commits.

Each runs at the moment when a worker would run it, because only then is the job's tenant selected.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import compat
from .database_time import wrapping


@contextmanager
def running_callbacks() -> Iterator[None]:
    """Run new callbacks as if a TestCase had no transaction. The test's own keep waiting."""
    with ExitStack() as stack:
        for connection in connections.all():
            stack.enter_context(compat.setting_aside_callbacks(connection))
        stack.enter_context(wrapping(BaseDatabaseWrapper, "on_commit", _on_commit))
        stack.enter_context(wrapping(transaction.Atomic, "__exit__", _exit_atomic))
        # A worker must take its block for the outermost, or a failed callback would fail the job.
        depth = compat.atomic_depth_without_test_case
        stack.enter_context(mock.patch.object(compat, "atomic_depth", depth))
        yield


def _on_commit(connection: BaseDatabaseWrapper, on_commit: Any, *args: Any, **kwargs: Any) -> None:
    on_commit(connection, *args, **kwargs)
    compat.run_callbacks_in_test_case(connection)


def _exit_atomic(block: transaction.Atomic, leave: Any, *error: object) -> None:
    leave(block, *error)
    compat.run_callbacks_in_test_case(transaction.get_connection(using=block.using))
