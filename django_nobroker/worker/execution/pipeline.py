"""The one path that every attempt takes, on a runner's thread or inline.

    middleware > payload and arguments > transaction, if atomic > handler > result

All of it runs on the calling thread, in a context of its own. Only the coroutine of an async
handler runs on an event loop, and its queries come back to this thread.

Runs the handlers of `@policy(atomic=True)`, each in one transaction with the ack of its job.

If the job was settled elsewhere meanwhile, all that the handler wrote is rolled back.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from ... import compat, sql
from ...clock import monotonic
from ...exceptions import QueueError
from ...middleware import chain
from ...models import Job
from ...outcomes import Snooze
from ...transitions import settle
from ..claimed import Ended, Fault, Held, Phase
from ..runtime.connection import write_lock
from .checkpoints import HeldCheckpoints
from .loop import EventLoop, run_coroutine, run_function

# Seconds until a job is tried again whose payload could not be read.
UNREAD_PAUSE = 1.0

# Other processes retry SQLite's write lock up to 0.1 s apart, so back-to-back atomic handlers would
# starve them. Once a second the lock is left free for at least GAP seconds, and at least until
# GAP_UNTIL past the full second. That makes the gaps of all workers overlap.
GAP = 0.1
GAP_UNTIL = 0.2


def run_attempt(held: Held, loop: EventLoop | None = None) -> Ended:
    """Run a job that has begun. Never raises, whatever the handler or a middleware does."""
    job, main_thread = held.job, threading.main_thread()
    held.thread = threading.get_ident()
    job.handler_name = held.handler.name
    job.checkpoints = HeldCheckpoints(held)
    is_large = not job.holds("payload_text")
    held.handler.prepare_thread()
    # In a copy of the context, so that no other job finds its language, time zone or variables.
    error = copy_context().run(chain.run, job, partial(_attempt, held, loop))
    if threading.main_thread() is not main_thread:
        # The thread that forks becomes the main thread of the child.
        _exit_child(error)
    if held.scope is not None and held.aborted_by is not None:
        held.scope.join()
    held.stop()
    job.checkpoints = None
    if is_large:
        job.unload_payload()
    return Ended(held, held.final_error(error), held.elapsed)


def _attempt(held: Held, loop: EventLoop | None) -> BaseException | None:
    """Call the handler; return the error that middleware gets to see, if any."""
    handler = held.handler
    try:
        if not handler.is_async:
            call = partial(run_function, _bind(held))
        elif loop and held.on_loop:
            call = partial(loop.run, held, _bind_and_disconnect(held))
        else:
            call = partial(run_coroutine, held, _bind(held))
        if handler.policy.atomic:
            run_atomic(held, call)
        else:
            held.result = handler.stored(held, call())
    except BaseException as error:
        return held.final_error(held.job.checkpoints.finish(error))
    return held.final_error(held.job.checkpoints.finish(None))


def _bind(held: Held) -> Callable[[], Any]:
    _read_payload(held.job)
    return held.handler.bind(held)


def _bind_and_disconnect(held: Held) -> Callable[[], Any]:
    """Close a connection that only `_bind` needed: thousands of async jobs may wait at once."""
    connection = connections[held.job._state.db or DEFAULT_DB_ALIAS]
    is_used_by_middleware = connection.connection is not None
    call = _bind(held)
    if not is_used_by_middleware and connection.connection is not None:
        connection.close()
    return call


def _read_payload(job: Job) -> None:
    """Load a payload that was too large to come with the lease. An outage costs no attempt."""
    try:
        _ = job.payload_text
    except Job.DoesNotExist:
        # The settler finds out that the row is gone, and counts the job as lost.
        raise Snooze(UNREAD_PAUSE) from None
    except Error as error:
        connection = connections[job._state.db or ""]
        if connection.connection is None or not connection.is_usable():
            raise Snooze(UNREAD_PAUSE) from error
        raise


def _exit_child(error: BaseException | None) -> NoReturn:
    """End a process that the handler forked, without closing the worker's connections."""
    code = error.code if isinstance(error, SystemExit) else error is not None
    if error is not None and not isinstance(error, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)
    os._exit(code if isinstance(code, int) else bool(code))


class _Turn:
    """Leaves the gaps between back-to-back atomic handlers on SQLite.

    Only the thread that has the write lock uses it, so it needs no lock of its own.
    """

    # By the monotonic clock, which all processes of a machine share.
    second = 0
    ended_at = 0.0

    @contextmanager
    def take(self) -> Iterator[None]:
        """Run a handler within the block; if it is the first in this second, leave a gap before."""
        now = monotonic()
        if int(now) != self.second and now - self.ended_at < GAP:
            time.sleep(max(GAP, int(now) + GAP_UNTIL - now))
        self.second = int(now)
        try:
            yield
        finally:
            self.ended_at = monotonic()


_turn = _Turn()


@contextmanager
def write_turn(alias: str) -> Iterator[None]:
    """Hold SQLite's write lock for a handler's transaction. Does nothing on other databases."""
    single_writer = sql.dialect(connections[alias]).has_single_writer
    with write_lock(alias), _turn.take() if single_writer else nullcontext():
        yield


def run_atomic(held: Held, call: Callable[[], Any]) -> None:
    """Call the handler and settle its job as done, in one transaction on the job's database.

    Raises what the handler raises, and then has written nothing.
    """
    alias = held.job._state.db or ""
    connection = connections[alias]
    _open(connection, held)
    # On SQLite, waiting for the write lock does not count towards the time limit.
    single_writer = sql.dialect(connection).has_single_writer
    if single_writer:
        held.pause(Phase.AWAITING_LOCK)
    try:
        with write_turn(alias), transaction.atomic(using=alias):
            if single_writer and not held.begin():
                # The job was released. This only unwinds the middleware.
                raise Snooze(1)
            if compat.atomic_depth(connection) == 1:
                # This runs before the handler's own on_commit hooks. If one of those fails, the
                # job is done all the same.
                transaction.on_commit(held.mark_settled, using=alias)
            lock_if_needed(connection, held)
            _call(alias, held, call)
            _ack(alias, held)
        held.mark_settled()
    except Error as error:
        if held.phase is Phase.AWAITING_LOCK or sql.dialect(connection).is_rollback(error):
            held.fault = Fault.CONFLICT
        raise
    finally:
        held.mark_locked(False)


def _open(connection: BaseDatabaseWrapper, held: Held) -> None:
    """Open the connection; if that fails, the handler was not called."""
    try:
        connection.ensure_connection()
    except Error:
        held.fault = Fault.CONFLICT
        raise


def _call(alias: str, held: Held, call: Callable[[], Any]) -> None:
    # If the handler commits, or ignores a rollback by the database, the job must not be done.
    with sql.dialect(connections[alias]).same_transaction(connections[alias]):
        depth = compat.atomic_depth(connections[alias])
        held.result = held.handler.stored(held, call())
        if compat.atomic_depth(connections[alias]) > depth:
            # Ours would never be committed.
            raise transaction.TransactionManagementError(
                f"{held.handler.name} entered an atomic() block without exiting it. Use `with "
                "transaction.atomic():`."
            )
        if connections[alias].needs_rollback:
            # Django would roll back without an error.
            raise transaction.TransactionManagementError(
                f"{held.handler.name} caught a database error, or marked its transaction for "
                "rollback. Wrap the code that may fail in its own atomic() block, inside the try."
            )


def lock_if_needed(connection: BaseDatabaseWrapper, held: Held) -> None:
    """Lock the job's row first, where a renewal of its lease would make the final write fail.

    The keeper renews leases in transactions of its own. A transaction that sees one snapshot from
    start to end cannot write to a row that has changed meanwhile.
    """
    if not sql.dialect(connection).has_one_snapshot(connection):
        return
    if not settle.lock(connection.alias, held.job):
        held.lose()
        raise settle.lease_lost(connection.alias, held.job)
    # While the row is locked, nobody can renew the lease or take the job.
    held.mark_locked(True)


def _ack(alias: str, held: Held) -> None:
    job = held.job
    if job.verdict_by_hand is not None:
        job.verdict_by_hand = None
        raise QueueError(
            f"{job}: an atomic handler must not settle its own job, which is settled with the "
            "handler's transaction. Raise Reject, Retry or Snooze instead."
        )
    verdict = settle.acked(job, held.result, forget=held.options.keep_done == 0)
    if not (settle.apply(alias, [verdict]) or settle.ack_late(alias, verdict)):
        held.lose()
        raise settle.lease_lost(alias, job)
