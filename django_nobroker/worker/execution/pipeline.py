"""The one path that every attempt takes, on a runner's thread or inline.

    middleware > payload and arguments > transaction, if atomic > handler > result

All of it runs on the calling thread, in a context of its own. Only the coroutine of an async
handler runs on an event loop, and its queries come back to this thread.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from django.db import DEFAULT_DB_ALIAS, Error, connections

from ...middleware import chain
from ...models import Job
from ...outcomes import Snooze
from ..held import Ended, Held
from .atomic import run_atomic
from .checkpoints import HeldCheckpoints
from .loop import EventLoop, run_coroutine, run_function

# Seconds until a job is tried again whose payload could not be read.
UNREAD_PAUSE = 1.0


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
