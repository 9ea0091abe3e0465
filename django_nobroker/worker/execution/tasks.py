"""Which function runs a job whose row names a task, and what it is called with.

A task that this worker does not know may belong to another release: its jobs are postponed,
without using up attempts, until UNKNOWN_GRACE is over. Anything but a Task is never called.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NoReturn

from django.db import Error, connections

from ... import sql, tasks
from ...clock import monotonic
from ...exceptions import NotATask, SerializationError, UnknownTask
from ...policies import Policy, policy_of
from ...tasks import calls
from ...tasks.signals import is_received
from ..holdings import Fault, Held
from ..reporting.task_signals import Senders, log_state, send_signal

if tasks.SUPPORTED:
    from ...tasks import forwarding, results
    from ...tasks.framework import task_finished, task_started

if TYPE_CHECKING:
    from ...tasks.framework import Task

logger = logging.getLogger("django_nobroker")

# Seconds until a path that could not be imported is tried again: a deploy may be under way.
TRY_AGAIN = 2.0
# For each task at most this many ways to call it are remembered: with **kwargs there is no limit.
MOST_SHAPES = 100
# A result of up to this many characters fits into a statement, whatever the server's settings.
ALWAYS_FITS = 500
# At most this many unknown paths are remembered: rows can name any number.
MOST_UNKNOWN = 1000


@dataclass
class TaskHandler:
    """A task as a worker runs it; beside `Handler`, which runs payloads."""

    task: Task[..., Any]
    name: str
    policy: Policy
    # What runs instead where the backend of a job hands the task to another one.
    forwarders: Mapping[str, Forwarder] = field(default_factory=dict)
    # Whether it was logged that the arguments of some job do not fit.
    is_misfit_logged: bool = False
    # Calls that are known to fit: the number of positional arguments, and the names of the others.
    _fitting: set[tuple[object, ...]] = field(default_factory=set)
    _senders: Senders = field(default_factory=Senders)
    # The time of the last claim whose tasks need no log line: that is checked once per claim.
    _unlogged_claim: float | None = None

    @property
    def function(self) -> Callable[..., Any]:
        """The task's function."""
        return self.task.func

    @cached_property
    def is_async(self) -> bool:
        """Whether the function is a coroutine function."""
        return inspect.iscoroutinefunction(self.task.func)

    @property
    def on_loop(self) -> bool:
        """Whether it runs on the event loop: an atomic one needs a thread for its transaction."""
        return self.is_async and not self.policy.atomic

    def arguments(self, held: Held) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return what to call the function with, and send `task_started`.

        Raises SerializationError for a payload that is no call, UnknownTask for one that does
        not fit the function as it is here.
        """
        call = read_call(held)
        self._bind(held, call)
        if not (self.task.takes_context or is_received(task_started) or is_received(task_finished)):
            if held.leased_at != self._unlogged_claim:
                self._log_start(held)
            return call.args, call.kwargs
        try:
            # After a failed attempt this reads the earlier ones from the database.
            result = held.task_result = results.running(held.job, self.task, call)
        except Error:
            held.fault = Fault.CONFLICT
            raise
        send_signal(task_started, self._senders[result.backend], result)
        if not self.task.takes_context:
            return result.args, result.kwargs
        context = results.JobContext(task_result=result, job=held.job)
        return [context, *result.args], result.kwargs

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

    def _log_start(self, held: Held) -> None:
        if not log_state(task_started, held.job, "RUNNING"):
            self._unlogged_claim = held.leased_at

    @cached_property
    def _signature(self) -> inspect.Signature:
        return tasks.signature_of(self.task)

    def _bind(self, held: Held, call: calls.Call) -> None:
        shape = (len(call.args), *call.kwargs)
        if shape in self._fitting:
            return
        try:
            self._signature.bind(*call.args, **call.kwargs)
            if len(self._fitting) < MOST_SHAPES:
                self._fitting.add(shape)
        except TypeError as error:
            held.fault = Fault.UNKNOWN_TASK
            misfit = UnknownTask(f"The arguments of {held.job} do not fit {self.name}: {error}.")
            if not self.is_misfit_logged:
                self.is_misfit_logged = True
                log_unknown(misfit, self.name)
            raise misfit from None


@dataclass(frozen=True, slots=True)
class Forwarder:
    """Hands a task to another backend, where another worker would run it.

    It has no policy of its own: the hand-over follows the queue's options, not the task's policy.
    """

    task: Task[..., Any]
    name: str
    alias: str
    policy: Policy = field(default_factory=Policy)
    # A backend may block, also for an async task.
    is_async: bool = False
    on_loop: bool = False

    def prepare(self) -> None:
        """Create the other backend for all jobs of this thread.

        Each job runs in a copy of the thread's context. What is created in the copy is gone after
        the job, and so is its connection to a broker.
        """
        from ...tasks.framework import task_backends

        # The job will meet the same error, and report it.
        with suppress(Exception):
            task_backends[self.alias]

    @property
    def function(self) -> Callable[..., str]:
        """What enqueues the task there."""
        return forwarding.hand_over

    def arguments(self, held: Held) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return what to hand over; raise SerializationError for a payload that is no call."""
        call = read_call(held)
        return (self.alias, results.as_enqueued(self.task, held.job, call), call), {}

    def stored(self, held: Held, value: str) -> str:
        """Return where the task is."""
        held.is_forwarded = True
        return value


@dataclass(frozen=True, slots=True)
class NoHandler:
    """Takes the place of a handler in a job that cannot run here."""

    name: str
    policy: Policy = field(default_factory=Policy)
    is_async: bool = False
    on_loop: bool = False

    def function(self) -> NoReturn:
        """Raise UnknownTask."""
        raise UnknownTask(f"There is no handler {self.name} here.")

    def arguments(self, held: Held) -> NoReturn:
        """Raise UnknownTask."""
        self.function()

    def stored(self, held: Held, value: Any) -> NoReturn:
        """Raise UnknownTask."""
        self.function()


class Tasks:
    """The tasks that a worker has met, each imported when the first of its jobs is leased."""

    def __init__(self) -> None:
        self._found: dict[str, TaskHandler] = {}
        # Why a path could not be imported, and until when it is not tried again.
        self._unknown: dict[str, tuple[str, float]] = {}

    def assign(self, held: Held) -> BaseException | None:
        """Give a leased job its task; return why it cannot run here, if it cannot."""
        path = held.job.task
        if not path:
            return None
        try:
            held.handler = handler = self._handler(path)
            if handler.forwarders:
                held.handler = handler.forwarders.get(held.job.backend, handler)
        except BaseException as error:
            held.handler = NoHandler(path)
            held.fault = Fault.PERMANENT if isinstance(error, NotATask) else Fault.UNKNOWN_TASK
            return error
        return None

    def _handler(self, path: str) -> TaskHandler:
        found = self._found.get(path)
        if found is None:
            found = self._found[path] = self._look_up(path)
        return found

    def _look_up(self, path: str) -> TaskHandler:
        known, until = self._unknown.get(path, (None, 0.0))
        if known is not None and monotonic() < until:
            raise UnknownTask(known)
        try:
            task = tasks.find(path)
        except UnknownTask as error:
            if known is None:
                log_unknown(error, path)
            if len(self._unknown) >= MOST_UNKNOWN:
                self._unknown.clear()
            self._unknown[path] = (str(error), monotonic() + TRY_AGAIN)
            raise
        if self._unknown.pop(path, None) is not None:
            logger.warning("The task %s can be imported now.", path, extra={"task": path})
        targets = forwarding.targets(task)
        forwarders = {alias: Forwarder(task, path, other) for alias, other in targets.items()}
        return TaskHandler(task, path, policy_of(task.func), forwarders)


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
        "%s Such jobs wait until UNKNOWN_GRACE is over, for a worker whose release knows them.",
        error,
        extra={"task": path},
    )
