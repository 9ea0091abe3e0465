"""Closes broken database connections, so that the next query opens a new one.

Django does that only between requests, which a bot or a consumer doesn't have. A connection in a
transaction is left to the transaction's owner. A job doesn't go on without the tenant of its old
session: see `guards_job`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import wraps
from typing import Any, TypeVar, cast

from django.db import Error, connections

Function = TypeVar("Function", bound=Callable[..., Any])


class _ThisThread(threading.local):
    # The worker replaces it while the thread runs a handler.
    guard: Callable[[], AbstractContextManager[None]] = nullcontext


this_thread = _ThisThread()


def guards_job(function: Function) -> Function:
    """Decorate a function that may reconnect.

    If the running job depended on the old session, its later queries fail. Those of decorated
    functions and of middleware go on.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with this_thread.guard():
            return function(*args, **kwargs)

    return cast(Function, call)


def closes_broken_connections(function: Function) -> Function:
    """Decorate a public call that sends queries. Its error is raised, and it isn't repeated."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except Error:
            for connection in connections.all(initialized_only=True):
                # With AUTOCOMMIT off, later writes would silently start a new transaction.
                if connection.autocommit:
                    close_if_broken(connection)
            raise

    return guards_job(cast(Function, call))


def close_if_broken(connection: Any) -> bool:
    """Close a connection that has broken outside atomic(); return whether it has."""
    if not connection.errors_occurred or connection.in_atomic_block:
        return False
    if connection.connection is not None and connection.is_usable():
        return False
    with suppress(Error):
        connection.close()
    return True
