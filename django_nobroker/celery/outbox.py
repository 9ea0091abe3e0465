"""Writes published messages as jobs: at once, or later if they are being held.

The project's code never runs inside a transaction of ours, because it may commit or close the
connection. To publish exactly once, hold what that code publishes, and write it afterwards.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

from django.db import Error, connections, transaction

from .. import sql, transitions
from ..middleware import chain
from ..models import Job
from ..transitions.enqueue_options import EnqueueOptions
from ..values import payloads
from .connections import retrying

logger = logging.getLogger("django_nobroker")

Result = TypeVar("Result")


class Message(NamedTuple):
    """A job that has not been written yet."""

    text: str
    options: EnqueueOptions


class _Holder(NamedTuple):
    hold: Callable[[Message], None]
    applies: Callable[[], bool] = lambda: True


_holder: ContextVar[_Holder | None] = ContextVar("holder", default=None)
# What data migrations have published while the job tables were missing or outdated.
_from_migrations: list[Message] = []


def publish(payload: Any, options: EnqueueOptions, retry_policy: Mapping[str, Any]) -> None:
    """Write a job in the caller's transaction, unless messages are being held."""
    message = Message(payloads.encode(payload), options)
    if (holder := _holder.get()) is None or not holder.applies():
        call(retrying, partial(write, [message]), retry_policy)
        return
    # Raise for invalid options now, and record the caller's context, such as its tenant.
    _ = options.new
    holder.hold(message._replace(options=replace(options, metadata=chain.collect_metadata())))


def write(messages: list[Message], *, signal: bool = True) -> list[Job]:
    """Write messages as jobs. Without `signal`, the caller sends `job_enqueued`."""
    alias = sql.database(None)
    return [transitions.enqueue_text(alias, *message, signal=signal) for message in messages]


@contextmanager
def holding(
    hold: Callable[[Message], None], only_if: Callable[[], bool] = lambda: True
) -> Iterator[None]:
    """Pass what the block publishes to `hold`, instead of writing it."""
    token = _holder.set(_Holder(hold, only_if))
    try:
        yield
    finally:
        _holder.reset(token)


def before_migrate(*, using: str, plan: Any = (), **kwargs: Any) -> None:
    """Hold messages if the job tables are about to change: other apps may migrate first."""
    labels = {migration.app_label for migration, backwards in plan or () if not backwards}
    if "nobroker" in labels and using == sql.database(None):
        _holder.set(_Holder(partial(_hold_once_committed, using)))
        atexit.register(_write_at_exit)


def _hold_once_committed(alias: str, message: Message) -> None:
    transaction.on_commit(partial(_from_migrations.append, message), using=alias)


def after_migrate(**kwargs: Any) -> None:
    """Write what the migrations have published."""
    _holder.set(None)
    while _from_migrations:
        write(_from_migrations[:1])
        del _from_migrations[0]
    atexit.unregister(_write_at_exit)


def _write_at_exit() -> None:
    try:
        after_migrate()
    except Error:
        logger.error(
            "migrate failed before the job tables were ready, so these tasks from completed "
            "migrations were not enqueued: %s. Run manage.py migrate nobroker, then call them.",
            ", ".join(message.options.task for message in _from_migrations),
        )


def call(function: Callable[..., Result], *args: Any) -> Result:
    """Call a function that queries the database, which Django forbids in an event loop's thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        return call_on_new_connection(function, *args)
    return function(*args)


def call_on_new_connection(function: Callable[..., Result], *args: Any) -> Result:
    """Call a function on another thread, outside the caller's transaction."""
    with ThreadPoolExecutor(1) as thread:
        try:
            return thread.submit(copy_context().run, function, *args).result()
        finally:
            thread.submit(connections.close_all)
