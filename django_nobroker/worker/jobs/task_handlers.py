"""A class for each kind of function that runs jobs. It binds arguments and converts results."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from django.db import Error, connections

from ... import compat, sql, tasks
from ...exceptions import (
    HandlerNotFound,
    NotATask,
    QueueError,
    SerializationError,
    UnknownTask,
)
from ...gates import FOR_PAYLOADS
from ...integrations import adapters
from ...interrupts import Limits
from ...models import Job
from ...outcomes import Snooze
from ...policies import Policy, policy_of
from ...tasks import calls, typed
from ...tasks.calls import mismatch
from ...tasks.signals import is_received, log_state, send_signal
from ...values.arguments import can_call, find_function
from ..project import main_thread_advice
from .claimed import ClaimedJob, Fault

logger = logging.getLogger("django_nobroker")

if tasks.SUPPORTED:
    from ...tasks import forwarding, results
    from ...tasks.framework import task_finished, task_started
    from ...tasks.job_task import TaskContext

if TYPE_CHECKING:
    from ...tasks.framework import Task


UNSTARTED: dict[Callable[[Any], bool], tuple[str, str]] = {
    inspect.iscoroutine: ("a coroutine", "Await it, and define any wrapper with `async def`."),
    inspect.isgenerator: ("a generator", "Remove `yield` from the function."),
    inspect.isasyncgen: ("an async generator", "Remove `yield` from the function."),
}
# A result of up to this many characters fits into a statement, whatever the server's settings.
ALWAYS_FITS = 500
# Seconds until a job is tried again whose payload could not be read.
UNREAD_PAUSE = 1.0


@dataclass(eq=False)
class Handler:
    """A function that takes a job, and its policy. Subclasses run tasks."""

    function: Callable[..., Any]
    name: str
    is_async: bool = False
    policy: Policy = field(default_factory=Policy)
    # Serial handlers share one thread, whatever the concurrency.
    serial: bool = False
    limits: Limits = field(default_factory=Limits)
    # The functions whose asyncio tasks its failed attempts don't wait for. See `asyncio_tasks`.
    lasting_functions: set[str] = field(default_factory=set)
    # Whether an exception group whose members all choose one outcome has that outcome.
    opens_groups: ClassVar[bool] = True
    # Whether it runs a `Call` instead of a job.
    takes_items: ClassVar[bool] = False

    def prepare_thread(self) -> None:
        """Create what must outlive the attempt's context."""

    def bind(self, claimed: ClaimedJob) -> Callable[[], Any]:
        """Return the function with its arguments; raise for a payload that is not JSON."""
        try:
            _ = claimed.job.payload
        except SerializationError:
            claimed.fault = Fault.PERMANENT
            raise
        return partial(self.function, claimed.job)

    def stored(self, claimed: ClaimedJob, value: Any) -> str | None:
        """Discard the function's return value."""
        if value is not None:
            refuse_unstarted(f"handler {self.name}", value)
        return None

    @classmethod
    def of(cls, function: Any) -> Handler:
        """Return the handler for a function or for a dotted path to one.

        Raises HandlerNotFound for a path that leads nowhere and for what cannot be called.
        """
        name = function if isinstance(function, str) else _name_of(function)
        if isinstance(function, str):
            function = find_function(function)
        if not can_call(function):
            raise HandlerNotFound(f"The handler {name!r:.200} is not a function.")
        if policy_of(function).gates is not None:
            raise QueueError(f"The @policy of the handler {name} cannot have gates. {FOR_PAYLOADS}")
        return cls(function, name, _is_async(function), policy_of(function))


def refuse_unstarted(name: str, result: Any) -> None:
    """Raise TypeError if the return value shows that the handler's body has not run."""
    for is_unstarted, (kind, advice) in UNSTARTED.items():
        if is_unstarted(result):
            if hasattr(result, "close"):
                result.close()
            raise TypeError(
                f"The {name} returned {kind}, whose body didn't run. {advice}"
            ) from None


def _yields(function: Any) -> bool:
    function = inspect.unwrap(function)
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _name_of(function: Any) -> str:
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    return f"{getattr(function, '__module__', None) or '?'}.{name}"


def _is_async(function: Any) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004
    )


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
        # The deadline of the last claim for which logging of starts was off. This saves a check per
        # job.
        self._unlogged = 0.0

    def bind(self, claimed: ClaimedJob) -> Callable[[], Any]:
        args, kwargs = self.arguments(claimed, read_call(claimed))
        return partial(self.function, *args, **kwargs)

    def arguments(self, claimed: ClaimedJob, call: calls.Call) -> typed.Arguments:
        """Return what the function is called with, and send `task_started`.

        Raises UnknownTask for a call that does not fit the function's signature in this release.
        """
        if error := mismatch(self.task, call.args, call.kwargs):
            raise self._misfit(claimed, error)
        if self.task.takes_context or is_received(task_started, task_finished):
            self._send_started(claimed, call)
        elif claimed.deadline != self._unlogged and not log_state(
            task_started, claimed.job, "RUNNING"
        ):
            self._unlogged = claimed.deadline
        # Receivers may have changed the arguments.
        source = claimed.task_result or call
        args, kwargs = source.args, source.kwargs
        if self.policy.typed:
            args, kwargs = self._converted(claimed, args, kwargs)
        if self.task.takes_context:
            args = [TaskContext(task_result=claimed.task_result, job=claimed.job), *args]
        return args, kwargs

    def _converted(self, claimed: ClaimedJob, args: Any, kwargs: Any) -> typed.Arguments:
        try:
            return typed.load(self.task, args, kwargs)
        except (QueueError, SerializationError) as error:
            if self.policy.pydantic:
                # They were valid when enqueued, so another release may have a model that fits.
                reason = error.reason if isinstance(error, SerializationError) else str(error)
                raise self._misfit(claimed, reason.rstrip(".")) from None
            if isinstance(error, SerializationError):
                claimed.fault = Fault.PERMANENT
            raise

    def _send_started(self, claimed: ClaimedJob, call: calls.Call) -> None:
        try:
            # After a failed attempt this reads the earlier ones from the database.
            result = claimed.task_result = results.running(claimed.job, self.task, call)
        except Error:
            claimed.fault = Fault.CONFLICT
            raise
        before = copy_context()
        send_signal(task_started, result)
        claimed.job.signal_variables = compat.variables_set_since(before)

    def stored(self, claimed: ClaimedJob, value: Any) -> str | None:
        """Return what the task returned, as JSON; raise TypeError or ValueError if it cannot be."""
        try:
            converted = typed.dump_result(self.task, value) if self.policy.pydantic else value
            text = calls.stored_result(converted)
            if len(text) > ALWAYS_FITS:
                connection = connections[claimed.job._state.db or ""]
                sql.dialect(connection).refuse_large(connection, text, "The return value")
            return text
        except (TypeError, ValueError, RecursionError):
            claimed.fault = Fault.PERMANENT
            # A generator expression comes from a body that has run.
            if inspect.iscoroutine(value) or _yields(self.function):
                refuse_unstarted(f"task {self.name}", value)
            raise

    def _misfit(self, claimed: ClaimedJob, error: str) -> UnknownTask:
        claimed.fault = Fault.UNKNOWN_TASK
        misfit = UnknownTask(
            f"The arguments of {claimed.job} do not match the signature of {self.name}: {error}."
        )
        if not self._is_misfit_logged:
            self._is_misfit_logged = True
            log_unknown(misfit, self.name)
        return misfit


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

    def bind(self, claimed: ClaimedJob) -> Callable[[], Any]:
        """Return the hand-over; raise SerializationError for a payload that is no call."""
        call = read_call(claimed)
        # Fail before forwarding if the metadata cannot be written back.
        forwarding.metadata_with_place(claimed.job, self.alias, "")
        task = results.as_enqueued(self.task, claimed.job, call)
        return partial(self.function, self.alias, task, call)

    def stored(self, claimed: ClaimedJob, value: str) -> None:
        """Record where the task went."""
        claimed.metadata_text = forwarding.metadata_with_place(claimed.job, self.alias, value)


class AdaptedHandler(Handler):
    """Runs a task of another framework."""

    # The other framework has already recorded the group as a failure.
    opens_groups = False

    def __init__(self, adapter: adapters.Adapter, job: Job) -> None:
        function, policy, limits = adapter.handler(job)
        super().__init__(function, job.task, policy=policy, serial=adapter.serial, limits=limits)
        self.adapter = adapter

    def prepare_thread(self) -> None:
        self.adapter.prepare_thread()


class NoHandler(Handler):
    """Fails a job whose task cannot be looked up."""

    def __init__(self, path: str, error: BaseException) -> None:
        super().__init__(self.bind, path)
        self.error = error

    def bind(self, claimed: ClaimedJob) -> NoReturn:
        """Raise the error of the lookup."""
        claimed.fault = Fault.PERMANENT if isinstance(self.error, NotATask) else Fault.UNKNOWN_TASK
        raise self.error


def read_payload(job: Job) -> None:
    """Load a payload that was too large to come with the lease. An outage costs no attempt."""
    try:
        _ = job.payload_text
    except Job.DoesNotExist:
        # The completer finds out that the row is gone, and counts the job as lost.
        raise Snooze(UNREAD_PAUSE) from None
    except Error as error:
        connection = connections[job._state.db or ""]
        if connection.connection is None or not connection.is_usable():
            raise Snooze(UNREAD_PAUSE) from error
        raise


def read_call(claimed: ClaimedJob) -> calls.Call:
    """Return the arguments in a job's payload; raise SerializationError if it has none."""
    try:
        return calls.read(claimed.job.payload_text, lambda: f"payload of {claimed.job}")
    except SerializationError:
        claimed.fault = Fault.PERMANENT
        raise


def log_unknown(error: UnknownTask, path: str) -> None:
    """Log why jobs of a task are postponed; once for each task and worker."""
    usual_advice = " Check the path. If the task is new or has changed, restart the workers."
    logger.warning(
        "%s Its jobs will wait up to UNKNOWN_GRACE for a worker that can import it.%s",
        error,
        main_thread_advice(error) or usual_advice,
        extra={"task": path},
    )
