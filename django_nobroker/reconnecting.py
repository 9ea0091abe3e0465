"""Closes broken database connections, so that the next query opens a new one.

Django does that only between requests, which a bot or a consumer doesn't have. A connection in a
transaction is left to the transaction's owner.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, TypeVar, cast

from django.db import Error, connections

Function = TypeVar("Function", bound=Callable[..., Any])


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

    return cast(Function, call)


def close_if_broken(connection: Any) -> bool:
    """Close a connection that has broken outside atomic(); return whether it has."""
    if not connection.errors_occurred or connection.in_atomic_block:
        return False
    if connection.connection is not None and connection.is_usable():
        return False
    with suppress(Error):
        connection.close()
    return True
