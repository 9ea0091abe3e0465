"""Lets workers run the tasks of another framework. This is not a public API.

Such a job has the task's name in `task`, and the adapter's key in `backend`. Jobs of schedules have
no backend, and belong to the adapter that knows their task.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from ..exceptions import UnknownTask

if TYPE_CHECKING:
    from ..interrupts import Limits
    from ..models import Job, JobQuerySet, WorkerProcess
    from ..policies import Policy

# An adapter's key begins with this, to tell it from an alias in TASKS.
PREFIX = "@"


class RunInfo(NamedTuple):
    """One run of a worker. A command has several if it has --processes, or replaces its process."""

    alias: str
    process: WorkerProcess
    burst: bool
    # Whether jobs run on the thread that calls `Adapter.serving`.
    on_this_thread: bool
    # Whether it begins its command and, once it is over, whether it ends it.
    is_first: bool
    is_last: Callable[[], bool]


class Adapter(Protocol):
    """The tasks of another framework."""

    @property
    def serial(self) -> bool:
        """Whether a process runs only one of these tasks at a time."""

    def require(self, name: str) -> None:
        """Raise UnknownTask unless a task has this name."""

    def queue(self, name: str) -> str:
        """Return the default queue of a task."""

    def queues(self) -> Container[str]:
        """Return the queues that the framework's configuration names."""

    def secret_positions(self, name: str, keys: Sequence[str]) -> Container[int]:
        """Return the indexes of the positional arguments of a task that must be masked."""

    def handler(self, job: Job) -> tuple[Callable[[Job], None], Policy, Limits]:
        """Return the function that runs a job, its policy, and the exceptions for its limits."""

    def cancelled(self, jobs: JobQuerySet) -> None:
        """Tell the framework that these jobs were cancelled. Called after the commit."""

    def periodic(self) -> Mapping[str, Any]:
        """Return entries to add to NOBROKER["PERIODIC"]."""

    def serving(self, run: RunInfo) -> AbstractContextManager[Callable[[], None]]:
        """Start and stop the framework around a worker's run; provide its maintenance task."""

    def supervising(
        self, alias: str, process: WorkerProcess
    ) -> AbstractContextManager[Callable[[], None]]:
        """Surround the run of a supervisor; provide a function to call once workers are ready."""

    def import_project(self) -> None:
        """Import what else the framework's own worker imports before its tasks. Never raises."""

    def prepare_thread(self) -> None:
        """Set up the calling thread before it runs a task."""

    def is_traced(self, tool: str) -> bool:
        """Return whether "sentry" or "opentelemetry" has its own integration turned on."""

    def problems(self, alias: str) -> list[str]:
        """Return what the health check must report."""


registry: dict[str, Adapter] = {}


@contextmanager
def entered(
    context: Callable[[Adapter], AbstractContextManager[Callable[[], None]]],
) -> Iterator[list[Callable[[], None]]]:
    """Enter `serving` or `supervising` of every adapter."""
    with ExitStack() as stack:
        yield [stack.enter_context(context(adapter)) for adapter in registry.values()]


def is_traced(tool: str, task: str, backend: str) -> bool:
    """Return whether another framework's integration already records a task's spans."""
    adapter = registry.get(backend) if backend else find(task) if task else None
    return adapter is not None and adapter.is_traced(tool)


def is_adapted(job: Job) -> bool:
    """Return whether a job's task belongs to another framework."""
    return job.backend.startswith(PREFIX) or find(job.task, job.backend) is not None


def find(name: str, backend: str = "") -> Adapter | None:
    """Return the adapter that runs a task, or None for a Django task.

    Raises UnknownTask if `backend` names an adapter that is missing or does not know the task.
    """
    if backend.startswith(PREFIX):
        if backend not in registry:
            raise UnknownTask(
                f"The task {name:.200} requires {backend[1:]}, which is not configured in NOBROKER."
            )
        registry[backend].require(name)
        return registry[backend]
    for adapter in () if backend else registry.values():
        try:
            adapter.require(name)
        except UnknownTask:
            continue
        return adapter
    return None
