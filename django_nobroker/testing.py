"""For the tests of projects: run due jobs, assert what was enqueued, run tasks at once.

Everything uses the connection of the test, so it works in a TestCase too.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from traceback import format_exception
from typing import TYPE_CHECKING, Any
from unittest import mock

from django.utils import timezone

from . import compat, metadata, sql
from .arguments import checked_expires
from .backend import NobrokerBackend
from .exceptions import QueueError
from .gates import Gates
from .middleware import chain
from .models import Batch, Job, State, Step
from .models.tickets import Dependency
from .outcomes import Suspend
from .policies import policy_of
from .queue import Queue
from .signals import job_done, job_failed
from .steps import Checkpoints
from .tasks import SUPPORTED, calls, typed
from .transitions import steps
from .transitions.enqueue import Terms
from .transitions.gates.issuing import keyed_tickets
from .transitions.moves import EXPIRED
from .transitions.on_dead import DEAD_JOB
from .worker import Worker, WorkerOptions, WorkerStats
from .worker.execution.checkpoints import HeldCheckpoints

if TYPE_CHECKING:
    from .tasks.framework import Task

__all__ = ["ImmediateBackend", "JobAssertions", "enqueued", "run_due", "run_interrupted"]

# Whether an ImmediateBackend is running a task, which called us.
_in_task = ContextVar("nobroker_in_task", default=False)


def run_due(
    queue: Queue | str | None = None,
    handler: Any = None,
    *,
    using: str | None = None,
    max_recursion: int = 1000,
) -> WorkerStats:
    """Run all due jobs, of one queue or of all, on this thread; return the counts.

    Retries run as well once they are due. Raises LeaseInTransaction inside an `atomic()` of the
    test's own, and QueueError once jobs have re-enqueued themselves `max_recursion` times.
    """
    if isinstance(queue, Queue):
        using = using or queue.alias
        queue = queue.name
    elif queue is None and using is None:
        # In every database that jobs are written to.
        done = [
            run_due(None, handler, using=alias, max_recursion=max_recursion)
            for alias in sorted(_databases())
        ]
        return WorkerStats(*map(sum, zip(*done, strict=True)))
    options = WorkerOptions.checked(
        queues=None if queue is None else [queue], burst=True, handle_signals=False
    )
    return _RecursionGuard(Worker.serving(options, handler, using=using), max_recursion).run()


class _RecursionGuard:
    """Stops a worker whose jobs keep enqueueing themselves, directly or through other jobs.

    It counts only jobs that descend from the same task or handler and enqueue more, so a large
    backlog or fan-out is no error.
    """

    # Tracking costs a query per attempt. Short runs skip it, so that assertNumQueries() is stable.
    UNTRACKED = 100

    def __init__(self, worker: Worker, limit: int) -> None:
        self._worker, self._limit = worker, limit
        self._attempts = self._last_id = 0
        self._ancestors: dict[int, set[str]] = {}
        self._recursions: Counter[str] = Counter()

    def run(self) -> WorkerStats:
        with ExitStack() as stack:
            for signal in (job_done, job_failed):
                signal.connect(self._track)
                stack.callback(signal.disconnect, self._track)
            stats = self._worker.run(inline=True)
        if self._recursions.total() > self._limit:
            raise QueueError(
                f"run_due() stopped because {' and '.join(sorted(self._recursions))} kept being "
                "re-enqueued. Add a delay or a stop condition, or pass a max_recursion above "
                f"{self._limit} if it does end."
            )
        return stats

    def _track(self, job: Job, **kwargs: Any) -> None:
        self._attempts += 1
        if self._attempts < self.UNTRACKED:
            return
        jobs = Job.objects.using(self._worker.alias).filter(pk__gt=self._last_id)
        new = list(jobs.values_list("pk", flat=True))
        ancestors = self._ancestors.get(job.pk, set())
        # The first query finds all existing jobs, whose origin is unknown.
        if new and self._last_id:
            name = job.task or f"jobs in queue {job.queue}"
            self._ancestors.update(dict.fromkeys(new, ancestors | {name}))
            self._recursions.update(ancestors & {name})
        self._last_id = max(new, default=self._last_id)
        if self._recursions.total() > self._limit:
            self._worker.stop()


def run_interrupted(
    queue: Queue | str | None = None, handler: Any = None, *, using: str | None = None
) -> WorkerStats:
    """Run jobs like `run_due`, but interrupt and resume them at every checkpoint.

    Sleeps interrupt a job too, but are not waited for.
    """

    def interrupt(checkpoints: Checkpoints, *args: Any, **kwargs: Any) -> None:
        steps.wake(Job.objects.using(checkpoints.alias).filter(pk=checkpoints.job.pk))
        raise Suspend

    with mock.patch.multiple(HeldCheckpoints, committed=interrupt, suspend=interrupt):
        return run_due(queue, handler, using=using)


def enqueued(
    task_or_queue: Any = None, *, using: str | None = None, state: str | None = State.READY
) -> list[Job]:
    """Return the jobs of a task, of a queue or of all, in the order of their ids.

    With `state=None`, in any state.
    """
    if using is None and hasattr(task_or_queue, "module_path"):
        using = getattr(task_or_queue.get_backend(), "database", None)
    jobs = Job.objects.using(sql.database(using)).order_by("id")
    if isinstance(task_or_queue, Queue):
        jobs = Job.objects.using(task_or_queue.alias).in_queue(task_or_queue.name).order_by("id")
    elif isinstance(task_or_queue, str):
        jobs = jobs.filter(queue=task_or_queue)
    elif task_or_queue is not None:
        jobs = jobs.filter(task=getattr(task_or_queue, "module_path", None) or task_or_queue.name)
    return list(jobs if state is None else jobs.filter(state=state))


class JobAssertions:
    """Assertions for a test case: `class SignUpTests(JobAssertions, TestCase)`."""

    def assertEnqueued(  # noqa: N802 - named as those of unittest
        self,
        task_or_queue: Any,
        payload: Any = None,
        *,
        args: Sequence[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        count: int | None = None,
        using: str | None = None,
    ) -> list[Job]:
        """Fail unless `count` such jobs are ready, or any number; return them.

        `payload` is that of a queue's jobs; `args` and `kwargs` are those of a task's.
        """
        found = enqueued(task_or_queue, using=using)
        if hasattr(task_or_queue, "module_path"):
            stored = typed.dump(task_or_queue, args or [], kwargs or {})
            args, kwargs = args and stored[0], kwargs and stored[1]
        wanted = [job for job in found if _fits(job, payload, args, kwargs)]
        if len(wanted) != count if count is not None else not wanted:
            shown = "\n".join(f"  {job}: {job.payload_text:.200}" for job in found) or "  none"
            raise AssertionError(
                f"{len(wanted)} such jobs wait, not {'any' if count is None else count}. "
                f"Of {_name(task_or_queue)} there are:\n{shown}"
            )
        return wanted

    def assertNothingEnqueued(  # noqa: N802
        self, task_or_queue: Any = None, *, using: str | None = None
    ) -> None:
        """Fail if a job is ready: of a task, of a queue, or any."""
        found = enqueued(task_or_queue, using=using)
        if found:
            shown = "\n".join(f"  {job}: {job.task} {job.payload_text:.200}" for job in found)
            raise AssertionError(f"{len(found)} jobs wait:\n{shown}")


# Columns of a job that a task with its context can read.
SHOWN = ("queue", "priority", "max_attempts", "job_id", "subject")


class _ImmediateCheckpoints(Checkpoints):
    """For a job without a row: runs every step, stores none, and skips sleeps."""

    def __init__(self, job: Job) -> None:
        super().__init__(job, 0.0)
        self.stored = {}

    def in_transaction(self) -> bool:
        # A worker would not share the transaction of the code that enqueues.
        return False

    def save(self, step: Step) -> None:
        pass

    def suspend(self, seconds: float) -> None:
        pass


class ImmediateBackend(NobrokerBackend):
    """Runs each task where it is enqueued, once, and writes no job for it.

    Arguments and results go through the same JSON as the real backend's, and the same are
    refused. `run_after` is not waited for, and what fails is not tried again. What a running task
    enqueues for later stays READY: a task that enqueues its own next run would never end. Limits,
    rates, order and uniqueness are validated but not applied.
    """

    def __init__(self, alias: str, params: Any) -> None:
        super().__init__(alias, params)
        self._results: dict[str, Any] = {}
        self._jobs: dict[str, Job] = {}
        self._ids = itertools.count(1)
        self._members: dict[Batch, list[int]] = defaultdict(list)

    def _write(self, task: Task[..., Any], made: Sequence[calls.Call], terms: Terms) -> list[Job]:
        texts = [call.text for call in made]
        new = replace(terms, max_attempts=1).new
        if terms.gates is not None:
            keyed_tickets(terms.gates, new, texts)
        values = chain.collect_metadata() if terms.metadata is None else terms.metadata
        now = datetime.now(UTC)
        jobs = [
            Job(
                id=next(self._ids),
                payload_text=text,
                metadata_text=metadata.encode(values, terms.system_metadata),
                task=task.module_path,
                backend=self.alias,
                available_at=task.run_after or now,
                created_at=now,
                state=State.READY.value,
                attempts=0,
                leased_by="",
                **{name: new.columns[name] for name in SHOWN},
            )
            for text in texts
        ]
        self._jobs.update((str(job.id), job) for job in jobs)
        return jobs

    def _enqueue(self, task: Task[..., Any], made: list[calls.Call], terms: Terms) -> list[Any]:
        """Run the task once for each call; return the results, finished."""
        gates = terms.gates or Gates()
        required, optional = self._parents(gates.after), self._parents(gates.after_ended)
        is_blocked = any(parent.state != State.DONE for parent in required)
        found = super()._enqueue(task, made, terms)
        is_later = task.run_after is not None and task.run_after > timezone.now()
        for result in found:
            self._results[result.id] = result
            job: Any = self._jobs[result.id]
            job.batch, job.dependencies = gates.batch, partial(iter, required + optional)
            if gates.batch is not None:
                self._members[gates.batch].append(job.id)
            if is_blocked or (is_later and _in_task.get()):
                continue
            before = _in_task.set(True)
            try:
                self._run_unless_expired(result, terms)
            finally:
                _in_task.reset(before)
        return found

    def _parents(self, items: Sequence[Any]) -> list[Dependency]:
        """Return the outcomes of these results, and of the members of these batches so far."""
        found = []
        for item in items:
            for pk in (
                self._members[item] if isinstance(item, Batch) else [getattr(item, "id", item)]
            ):
                if (result := self._results.get(str(pk))) is None:
                    raise QueueError(f"after names {pk!r:.80}, which this backend has not run.")
                state = "dead" if result.errors else "done" if result.is_finished else "pending"
                value = result.return_value if state == "done" else None
                found.append(Dependency(int(pk), state, value))
        return found

    def get_result(self, result_id: str) -> Any:
        """Return the result with this id, of this thread."""
        from .tasks.framework import TaskResultDoesNotExist

        if str(result_id) not in self._results:
            raise TaskResultDoesNotExist(result_id)
        return self._results[str(result_id)]

    def _run_unless_expired(self, result: Any, terms: Terms) -> None:
        from .tasks.framework import TaskError, TaskResultStatus

        expires = checked_expires(terms.expires)
        if expires == 0 or (isinstance(expires, datetime) and expires <= datetime.now(UTC)):
            path, text = str(EXPIRED["error_class"]), f"{EXPIRED['last_error']}\n"
            result.errors.append(TaskError(exception_class_path=path, traceback=text))
            compat.update_result(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            return
        self._run(result)
        if result.errors and DEAD_JOB not in (terms.system_metadata or {}):
            self._on_dead(policy_of(result.task.func).on_dead, int(result.id))

    def _on_dead(self, hook: Task[..., Any] | str | None, dead_id: int) -> None:
        if isinstance(hook, str):
            Queue(hook, using=self.database).enqueue({"id": dead_id})
        elif hook is not None:
            hook = hook.using(backend=self.alias)
            made, terms = self._prepare(hook, [([dead_id], {})])
            self._enqueue(hook, made, replace(terms, system_metadata={DEAD_JOB: dead_id}))

    def _run(self, result: Any) -> None:
        from .tasks.framework import TaskError, TaskResultStatus, task_finished, task_started

        put = partial(compat.update_result, result)
        now = timezone.now()
        put(status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        result.worker_ids.append("immediate")
        task_started.send(type(self), task_result=result)
        try:
            failure = chain.run(self._jobs[result.id], partial(self._attempt, result))
            if failure is not None:
                raise failure
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            kind = type(error)
            path = f"{kind.__module__}.{kind.__qualname__}"
            trace = "".join(format_exception(error))
            result.errors.append(TaskError(exception_class_path=path, traceback=trace))
            put(status=TaskResultStatus.FAILED, finished_at=timezone.now())
            task_finished.send(type(self), task_result=result)
        else:
            put(status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
            task_finished.send(type(self), task_result=result)

    def _attempt(self, result: Any) -> BaseException | None:
        from .tasks.results import JobContext

        try:
            args, kwargs = typed.load(result.task, result.args, result.kwargs)
            if result.task.takes_context:
                job = self._jobs[result.id]
                job.checkpoints = _ImmediateCheckpoints(job)
                args.insert(0, JobContext(task_result=result, job=job))
            text = calls.stored_result(result.task.call(*args, **kwargs))
        except BaseException as error:
            return error
        compat.update_result(result, return_value=calls.read_result(text))
        return None


def _databases() -> set[str]:
    """Return the aliases of all databases that jobs or tasks are written to."""
    found = {sql.database()}
    if SUPPORTED:
        from .tasks.framework import task_backends

        backends = [task_backends[alias] for alias in task_backends]
        found |= {each.database for each in backends if isinstance(each, NobrokerBackend)}
    return found


def _fits(
    job: Job, payload: Any, args: Sequence[Any] | None, kwargs: dict[str, Any] | None
) -> bool:
    if payload is not None and job.payload != payload:
        return False
    if args is None and kwargs is None:
        return True
    if not job.task:
        return False
    call = calls.read(job.payload_text, lambda: f"payload of {job}")
    wanted = calls.made(args or [], kwargs or {}, None)
    return (args is None or call.args == wanted.args) and (
        kwargs is None or call.kwargs == wanted.kwargs
    )


def _name(task_or_queue: Any) -> str:
    if isinstance(task_or_queue, Queue):
        return f"queue {task_or_queue.name}"
    return str(getattr(task_or_queue, "module_path", task_or_queue))
