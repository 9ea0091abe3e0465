"""Which function runs a payload job: the worker's own handler, or the HANDLER of its queue.

A payload job is one that names no task.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ... import conf
from ...clock import monotonic
from ...exceptions import HandlerNotFound, QueueError, SerializationError
from ...gates import FOR_PAYLOADS
from ...policies import Policy, policy_of
from ...values.paths import find_function
from ..held import Fault, Held

logger = logging.getLogger("django_nobroker")

UNSTARTED: dict[Callable[[Any], bool], str] = {
    inspect.iscoroutine: "coroutine",
    inspect.isgenerator: "generator",
    inspect.isasyncgen: "async generator",
}
# Seconds until a handler that could not be imported is tried again: a deploy may be under way.
TRY_AGAIN = 5.0


@dataclass(eq=False)
class Handler:
    """A function that takes a job, and its policy. The subclasses in `tasks` run tasks."""

    function: Callable[..., Any]
    name: str
    is_async: bool = False
    policy: Policy = field(default_factory=Policy)
    # Serial handlers share one thread, whatever the concurrency.
    serial: bool = False

    def prepare_thread(self) -> None:
        """Create what must outlive the attempt's context."""

    def bind(self, held: Held) -> Callable[[], Any]:
        """Return the function with its arguments; raise for a payload that is not JSON."""
        try:
            _ = held.job.payload
        except SerializationError:
            held.fault = Fault.PERMANENT
            raise
        return partial(self.function, held.job)

    def stored(self, held: Held, value: Any) -> str | None:
        """Discard the function's return value."""
        if value is not None:
            refuse_unstarted(self.name, value)
        return None

    @classmethod
    def of(cls, function: Any) -> Handler:
        """Return the handler for a function or for a dotted path to one.

        Raises HandlerNotFound for a path that leads nowhere and for what cannot be called.
        """
        name = function if isinstance(function, str) else _name_of(function)
        if isinstance(function, str):
            function = find_function(function)
        if not callable(function):
            raise HandlerNotFound(f"The handler {name!r:.200} is not a function.")
        if policy_of(function).gates is not None:
            raise QueueError(f"The @policy of the handler {name} cannot have gates. {FOR_PAYLOADS}")
        return cls(function, name, _is_async(function), policy_of(function))


class Handlers:
    """The handlers of one worker, each imported when its queue first has jobs.

    An import may take long: it is done by `import_missing`, outside of any work on the database.
    """

    def __init__(self, handler: Any = None) -> None:
        self._own = None if handler is None else Handler.of(handler)
        self._found: dict[str, Handler] = {}
        self._missing: dict[str, float] = {}
        self._wanted: set[str] = set()
        self._logged: set[str] = set()

    def of_queue(self, queue: str) -> Handler | None:
        """Return what runs the payload jobs of a queue, or None: then they are not leased."""
        if self._own is not None:
            return self._own
        if queue not in self._found and monotonic() >= self._missing.get(queue, 0.0):
            self._wanted.add(queue)
        return self._found.get(queue)

    def is_served(self, queue: str) -> bool:
        """Return whether there is a handler for a queue, even if it is not imported yet."""
        return self._own is not None or conf.current().options(queue).handler is not None

    def is_missing(self, queue: str) -> bool:
        """Return whether a queue had no handler when asked, and that has not been logged yet."""
        return queue in self._missing and queue not in self._logged

    def log_missing(self, queue: str) -> None:
        """Log once that the payload jobs of a queue wait because it has no handler."""
        self._logged.add(queue)
        if conf.current().lacks_handler(queue):
            logger.warning(
                "Queue %s has jobs but no handler, so they cannot run. Give the worker a "
                "handler, or set NOBROKER['QUEUES'][%r]['HANDLER'].",
                queue,
                queue,
                extra={"queue": queue},
            )

    def import_missing(self) -> bool:
        """Import the handlers that `of_queue` did not have; return whether there is a new one."""
        wanted, self._wanted = self._wanted, set()
        found = [self._import_handler(queue) for queue in sorted(wanted)]
        return any(handler is not None for handler in found)

    def _import_handler(self, queue: str) -> Handler | None:
        path = conf.current().options(queue).handler
        first = queue not in self._missing
        self._missing[queue] = monotonic() + TRY_AGAIN
        if path is None:
            return None
        try:
            self._found[queue] = Handler.of(path)
        except (Exception, SystemExit) as error:
            # A module may raise anything while it is imported. Only the jobs of this queue wait.
            if first:
                logger.error(
                    "The handler %s for queue %s cannot be imported: %s: %s. Its jobs will remain "
                    "queued.",
                    path,
                    queue,
                    type(error).__name__,
                    error,
                    extra={"queue": queue},
                )
            return None
        logger.info("Queue %s is handled by %s.", queue, path, extra={"queue": queue})
        return self._found[queue]


def refuse_unstarted(name: str, result: Any) -> None:
    """Raise TypeError if the return value shows that the handler's body has not run."""
    for is_unstarted, kind in UNSTARTED.items():
        if is_unstarted(result):
            if hasattr(result, "close"):
                result.close()
            raise TypeError(
                f"The handler {name} returned a {kind} that has not run. Define it and any wrapper "
                "with `async def`, and do not use `yield`."
            )


def _name_of(function: Any) -> str:
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    return f"{getattr(function, '__module__', None) or '?'}.{name}"


def _is_async(function: Any) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004
    )
