"""Which function runs a job whose row names a task, and what it is called with.

A task that this worker does not know may belong to another release: its jobs are postponed,
without using up attempts, until UNKNOWN_GRACE is over. Anything but a Task is never called.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from django.db import Error, connections

from ... import sql, tasks
from ...clock import monotonic
from ...exceptions import NotATask, SerializationError, UnknownTask
from ...integrations import adapters
from ...models import Job
from ...policies import policy_of
from ...tasks import calls, typed
from ...tasks.signals import is_received, log_state, send_signal
from ...tasks.signatures import mismatch
from ..held import Fault, Held
from .handlers import Handler

if tasks.SUPPORTED:
    from ...tasks import forwarding, results
    from ...tasks.framework import task_finished, task_started

if TYPE_CHECKING:
    from ...tasks.framework import Task

logger = logging.getLogger("django_nobroker")

# Seconds until a path that could not be imported is tried again: a deploy may be under way.
TRY_AGAIN = 2.0
# A result of up to this many characters fits into a statement, whatever the server's settings.
ALWAYS_FITS = 500
# At most this many unknown paths are remembered: rows can name any number.
MAX_UNKNOWN = 1000


class TaskHandler(Handler):
    """Runs a task."""

    def __init__(self, task: Task[..., Any], path: str) -> None:
        is_async = inspect.iscoroutinefunction(task.func)
        super().__init__(task.func, path, is_async, policy_of(task.func))
        self.task = task
        # What runs instead, for each backend that hands the task to another one.
        targets = forwarding.targets(task)
        self.forwarders = {alias: Forwarder(task, path, other) for alias, other in targets.items()}
        self._is_misfit_logged = False
        # The deadline of the last claim whose starts nobody logs. Asking for each job is slow.
        self._unlogged = 0.0

    def bind(self, held: Held) -> Callable[[], Any]:
        """Return the function with its arguments, and send `task_started`.

        Raises SerializationError for a payload that is no call, UnknownTask for one that does
        not fit the function's signature in this release.
        """
        call = read_call(held)
        self._check_signature(held, call)
        if self.task.takes_context or is_received(task_started) or is_received(task_finished):
            self._send_started(held, call)
        elif held.deadline != self._unlogged and not log_state(task_started, held.job, "RUNNING"):
            self._unlogged = held.deadline
        # Receivers may have changed the arguments.
        source = held.task_result or call
        try:
            args, kwargs = typed.load(self.task, source.args, source.kwargs)
        except SerializationError:
            held.fault = Fault.PERMANENT
            raise
        if self.task.takes_context:
            args = [results.JobContext(task_result=held.task_result, job=held.job), *args]
        return partial(self.function, *args, **kwargs)

    def _send_started(self, held: Held, call: calls.Call) -> None:
        try:
            # After a failed attempt this reads the earlier ones from the database.
            result = held.task_result = results.running(held.job, self.task, call)
        except Error:
            held.fault = Fault.CONFLICT
            raise
        send_signal(task_started, result)

    def stored(self, held: Held, value: Any) -> str:
        """Return what the task returned, as JSON; raise TypeError or ValueError if it cannot be."""
        try:
            text = calls.stored_result(value)
            if len(text) > ALWAYS_FITS:
                connection = connections[held.job._state.db or ""]
                sql.dialect(connection).refuse_large(connection, text, "The return value")
            return text
        except (TypeError, ValueError, RecursionError):
            held.fault = Fault.PERMANENT
            if inspect.iscoroutine(value):
                value.close()
            raise

    def _check_signature(self, held: Held, call: calls.Call) -> None:
        if error := mismatch(self.task, call.args, call.kwargs):
            held.fault = Fault.UNKNOWN_TASK
            misfit = UnknownTask(
                f"The arguments of {held.job} do not match the signature of {self.name}: {error}."
            )
            if not self._is_misfit_logged:
                self._is_misfit_logged = True
                log_unknown(misfit, self.name)
            raise misfit


class Forwarder(Handler):
    """Hands a task to another backend, where another worker would run it.

    It has no policy of its own: the hand-over follows the queue's options, not the task's policy.
    """

    def __init__(self, task: Task[..., Any], path: str, alias: str) -> None:
        super().__init__(forwarding.hand_over, path)
        self.task, self.alias = task, alias
        # System checks miss tasks that only workers import.
        with suppress(Exception):
            for warning in forwarding.check_guarantees(task, alias):
                if not warning.is_silenced():
                    logger.warning("%s %s", warning.msg, warning.hint, extra={"task": path})

    def prepare_thread(self) -> None:
        """Create the other backend for all jobs of this thread.

        Each job runs in a copy of the thread's context. What is created in the copy is gone after
        the job, and so is its connection to a broker.
        """
        from ...tasks.framework import task_backends

        # The job will meet the same error, and report it.
        with suppress(Exception):
            task_backends[self.alias]

    def bind(self, held: Held) -> Callable[[], Any]:
        """Return the hand-over; raise SerializationError for a payload that is no call."""
        call = read_call(held)
        # Fail before forwarding if the metadata cannot be written back.
        forwarding.metadata_with_place(held.job, self.alias, "")
        task = results.as_enqueued(self.task, held.job, call)
        return partial(self.function, self.alias, task, call)

    def stored(self, held: Held, value: str) -> str:
        """Record where the task went."""
        held.metadata_text = forwarding.metadata_with_place(held.job, self.alias, value)
        return forwarding.legacy_result(self.alias, value)


class NoHandler(Handler):
    """Fails a job whose task cannot be looked up."""

    def __init__(self, path: str, error: BaseException) -> None:
        super().__init__(self.bind, path)
        self.error = error

    def bind(self, held: Held) -> NoReturn:
        """Raise the error of the lookup."""
        held.fault = Fault.PERMANENT if isinstance(self.error, NotATask) else Fault.UNKNOWN_TASK
        raise self.error


class Tasks:
    """The tasks that a worker has met, each imported when the first of its jobs is leased."""

    def __init__(self) -> None:
        self._found: dict[str, TaskHandler] = {}
        # Why a path could not be imported, and until when it is not tried again.
        self._unknown: dict[str, tuple[str, float]] = {}

    def assign(self, held: Held) -> None:
        """Assign the handler for a task's job."""
        if not (path := held.job.task):
            return
        try:
            if adapted := self._adapted(held.job):
                held.handler = adapted
                return
            if (handler := self._found.get(path)) is None:
                handler = self._found[path] = self._look_up(path)
            held.handler = handler.forwarders.get(held.job.backend, handler)
            if isinstance(held.handler, Forwarder) and held.options.timeout is None:
                held.options = replace(held.options, timeout=forwarding.TIMEOUT)
        except BaseException as error:
            held.handler = NoHandler(path, error)

    def _adapted(self, job: Job) -> Handler | None:
        """Return the handler for a task of another framework, or None for a Django task."""
        try:
            adapter = adapters.find(job.task, job.backend)
        except UnknownTask as error:
            self._note_unknown(job.task, error, until=0.0)
            raise
        if adapter is None:
            return None
        function, policy = adapter.handler(job)
        return Handler(function, job.task, policy=policy, serial=adapter.serial)

    def _note_unknown(self, path: str, error: UnknownTask, until: float) -> None:
        if path not in self._unknown:
            log_unknown(error, path)
        if len(self._unknown) >= MAX_UNKNOWN:
            self._unknown.clear()
        self._unknown[path] = (str(error), until)

    def _look_up(self, path: str) -> TaskHandler:
        known, until = self._unknown.get(path, (None, 0.0))
        if known is not None and monotonic() < until:
            raise UnknownTask(known)
        try:
            task = tasks.find(path)
        except UnknownTask as error:
            self._note_unknown(path, error, until=monotonic() + TRY_AGAIN)
            raise
        if self._unknown.pop(path, None) is not None:
            logger.warning("The task %s can now be imported.", path, extra={"task": path})
        return TaskHandler(task, path)


def read_call(held: Held) -> calls.Call:
    """Return the arguments in a job's payload; raise SerializationError if it has none."""
    try:
        return calls.read(held.job.payload_text, lambda: f"payload of {held.job}")
    except SerializationError:
        held.fault = Fault.PERMANENT
        raise


def log_unknown(error: UnknownTask, path: str) -> None:
    """Log why jobs of a task are postponed; once for each task and worker."""
    logger.warning(
        "%s Its jobs will wait up to UNKNOWN_GRACE for a worker that can import it.",
        error,
        extra={"task": path},
    )
