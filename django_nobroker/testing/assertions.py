"""Finds the jobs that a test has enqueued, and makes assertions about them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .. import sql
from ..models import Job, State
from ..queue import Queue
from ..tasks import calls, typed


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
