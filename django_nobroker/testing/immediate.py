"""A task backend that runs each task when it is enqueued.

Imported by `@task`, before the apps are ready: models are imported inside functions.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from traceback import format_exception
from typing import TYPE_CHECKING, Any

from django.utils import timezone

from .. import compat
from ..backend import NobrokerBackend
from ..exceptions import JobNotFound, QueueError
from ..gates import Gates
from ..outcomes import Suspend
from ..policies import policy_of
from ..tasks import calls, typed
from ..values import metadata
from ..values.arguments import checked_expires
from ..values.failures import original_error
from ..values.metadata import DEAD_JOB

if TYPE_CHECKING:
    from ..models import Batch, Job, Step
    from ..models.tickets import Dependency
    from ..tasks.framework import Task
    from ..transitions.enqueue_options import EnqueueOptions


# Whether an ImmediateBackend is running a task, which called us.
_in_task = ContextVar("nobroker_in_task", default=False)
# Columns of a job that a task with its context can read.
CONTEXT_COLUMNS = ("queue", "priority", "max_attempts")


class ImmediateBackend(NobrokerBackend):
    """Runs each task where it is enqueued, once, and writes no job for it.

    Arguments and results go through the same JSON as the real backend's, and the same are
    refused. `run_after` is not waited for, and what fails is not tried again. What a running task
    enqueues for later stays READY: a task that enqueues its own next run would never end. Limits,
    rates, order and uniqueness are validated but not applied. A task that waits for a message
    stays READY, as do its dependants, and resumes inside `send()`.
    """

    stores_jobs = False

    def __init__(self, alias: str, params: Any) -> None:
        super().__init__(alias, params)
        self._results: dict[str, Any] = {}
        self._jobs: dict[str, Job] = {}
        self._steps: dict[str, dict[str, Step]] = defaultdict(dict)
        self._options: dict[str, EnqueueOptions] = {}
        # The IDs of the tasks that wait for a message, and of those that wait for such tasks.
        self._suspended: set[str] = set()
        self._deferred: list[str] = []
        self._ids = itertools.count(1)
        self._members: dict[Batch, list[int]] = defaultdict(list)

    def _write(
        self, task: Task[..., Any], made: Sequence[calls.Call], options: EnqueueOptions
    ) -> list[Job]:
        from ..models import Job, State
        from ..transitions.enqueue_options import filled, metadata_of
        from ..transitions.gates.issuing import keyed_tickets

        texts = [call.text for call in made]
        new = replace(options, max_attempts=1).new
        if options.gates is not None:
            keyed_tickets(options.gates, new, texts)
        values = metadata_of(options)
        job_ids, subjects = filled(options, "job_id", texts), filled(options, "subject", texts)
        now = datetime.now(UTC)
        jobs = [
            Job(
                id=next(self._ids),
                payload_text=text,
                metadata_text=metadata.encode(values, options.system_metadata),
                task=task.module_path,
                backend=self.alias,
                available_at=task.run_after or now,
                created_at=now,
                state=State.READY.value,
                attempts=0,
                snoozes=0,
                lease_losses=0,
                leased_by="",
                job_id=job_id,
                subject=subject,
                **{name: new.columns[name] for name in CONTEXT_COLUMNS},
            )
            for text, job_id, subject in zip(texts, job_ids, subjects, strict=True)
        ]
        self._jobs.update((str(job.id), job) for job in jobs)
        return jobs

    def _enqueue(
        self, task: Task[..., Any], made: list[calls.Call], options: EnqueueOptions
    ) -> list[Any]:
        """Run the task once for each call; return the results, finished."""
        gates = options.gates or Gates()
        parents = self._parents(gates.after), self._parents(gates.after_ended)
        found = super()._enqueue(task, made, options)
        is_later = task.run_after is not None and task.run_after > timezone.now()
        for result in found:
            self._results[result.id], self._options[result.id] = result, options
            job: Any = self._jobs[result.id]
            job.batch = gates.batch
            if gates.batch is not None:
                self._members[gates.batch].append(job.id)
            if not (is_later and _in_task.get()):
                self._start(result, *parents)
        return found

    def _start(self, result: Any, required: list[Dependency], optional: list[Dependency]) -> None:
        """Run a task unless a parent has failed, or is held up by a message."""
        job: Any = self._jobs[result.id]
        job.dependencies = partial(iter, required + optional)
        if {str(pk) for pk, *_ in required + optional} & {*self._suspended, *self._deferred}:
            self._deferred.append(result.id)
        elif all(parent.state == "done" for parent in required):
            self._run_unless_expired(result, self._options[result.id])

    def _start_deferred(self) -> None:
        """Start the tasks whose parents have now received their messages."""
        for result_id in list(self._deferred):
            # A task that has run meanwhile may have started it by sending a message.
            if result_id in self._deferred:
                self._deferred.remove(result_id)
                gates = self._options[result_id].gates or Gates()
                parents = self._parents(gates.after), self._parents(gates.after_ended)
                self._start(self._results[result_id], *parents)

    def deliver_message(
        self, recipient: Any, name: str, text: str, *, replace: bool = False
    ) -> bool:
        """Implement `send()` for a result of this backend; return whether it took the message."""
        from ..models import Step
        from ..transitions.messages import name_taken, not_replaceable

        if (result := self._results.get(recipient.id)) is None:
            raise JobNotFound(f"Cannot send to job {recipient.id}, which this backend has not run.")
        if result.is_finished:
            return False
        steps = self._steps[result.id]
        is_awaited = name in steps and steps[name].finished_at is None
        step = steps.setdefault(name, Step(name=name, kind=Step.Kind.MESSAGE))
        if step.kind != Step.Kind.MESSAGE:
            raise name_taken(self._jobs[result.id], step)
        if step.value is not None:
            if replace:
                raise not_replaceable(self._jobs[result.id], name)
            return False
        step.value, step.finished_at = text, None
        if is_awaited:
            self._run_with_hook(result)
            if result.is_finished:
                self._suspended.discard(result.id)
            self._start_deferred()
        return True

    def _parents(self, items: Sequence[Any]) -> list[Dependency]:
        """Return the outcomes of these results, and of the members of these batches so far."""
        from ..models import Batch
        from ..models.tickets import Dependency

        found = []
        for item in items:
            for pk in (
                self._members[item] if isinstance(item, Batch) else [getattr(item, "id", item)]
            ):
                if (result := self._results.get(str(pk))) is None:
                    raise QueueError(
                        f"'after' refers to job {pk!r:.80}, which this backend has not run."
                    )
                state = "dead" if result.errors else "done" if result.is_finished else "pending"
                value = result.return_value if state == "done" else None
                found.append(Dependency(int(pk), state, value))
        return found

    def get_result(self, result_id: str) -> Any:
        """Return the result with this id, of this thread."""
        from ..tasks.framework import TaskResultDoesNotExist

        if str(result_id) not in self._results:
            raise TaskResultDoesNotExist(result_id)
        return self._results[str(result_id)]

    def _run_unless_expired(self, result: Any, options: EnqueueOptions) -> None:
        from ..tasks.framework import TaskError, TaskResultStatus
        from ..transitions.moves import EXPIRED

        expires = checked_expires(options.expires)
        if expires == 0 or (isinstance(expires, datetime) and expires <= datetime.now(UTC)):
            path, text = str(EXPIRED["error_class"]), f"{EXPIRED['last_error']}\n"
            result.errors.append(TaskError(exception_class_path=path, traceback=text))
            compat.update_result(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            return
        self._run_with_hook(result)

    def _run_with_hook(self, result: Any) -> None:
        before = _in_task.set(True)
        try:
            self._run(result)
            if result.errors and DEAD_JOB not in (self._options[result.id].system_metadata or {}):
                self._on_dead(policy_of(result.task.func).on_dead, int(result.id))
        finally:
            _in_task.reset(before)

    def _on_dead(self, hook: Task[..., Any] | str | None, dead_id: int) -> None:
        from ..queue import Queue

        if isinstance(hook, str):
            Queue(hook, using=self.database).enqueue({"id": dead_id})
        elif hook is not None:
            hook = hook.using(backend=self.alias)
            made, options = self._prepare(hook, [([dead_id], {})])
            self._enqueue(hook, made, replace(options, system_metadata={DEAD_JOB: dead_id}))

    def _run(self, result: Any) -> None:
        from ..middleware import chain
        from ..tasks.framework import TaskError, TaskResultStatus, task_finished, task_started

        put = partial(compat.update_result, result)
        now = timezone.now()
        self._jobs[result.id].attempts = 1
        started_at = result.started_at or now
        put(status=TaskResultStatus.RUNNING, started_at=started_at, last_attempted_at=now)
        result.worker_ids[:] = ["immediate"]
        task_started.send(type(self), task_result=result)
        try:
            failure = chain.run(self._jobs[result.id], partial(self._attempt, result))
            if failure is not None:
                raise failure
        except KeyboardInterrupt:
            raise
        except Suspend:
            self._suspended.add(result.id)
            put(status=TaskResultStatus.READY)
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
        from ..tasks.job_task import TaskContext
        from .checkpoints import ImmediateCheckpoints

        try:
            args, kwargs = typed.load(result.task, result.args, result.kwargs)
            if result.task.takes_context:
                job = self._jobs[result.id]
                is_atomic = policy_of(result.task.func).atomic
                job.checkpoints = ImmediateCheckpoints(
                    job, self._steps[result.id], is_atomic=is_atomic
                )
                args.insert(0, TaskContext(task_result=result, job=job))
            value = result.task.call(*args, **kwargs)
            text = calls.stored_result(typed.dump_result(result.task, value))
        except Suspend as suspension:
            return self._attempt(result) if suspension.message is None else suspension
        except BaseException as error:
            return original_error(error)
        compat.update_result(result, return_value=calls.read_result(text))
        return None
