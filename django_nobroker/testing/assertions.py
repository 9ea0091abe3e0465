"""Finds the jobs that a test has enqueued, and makes assertions about them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db.models import Q

from .. import sql
from ..models import Job, State
from ..queue import Queue
from ..tasks import calls, typed
from ..tasks.backends import database_of


def enqueued(
    task_or_queue: Any = None, *, using: str | None = None, state: str | None = State.READY
) -> list[Job]:
    """Return the jobs of a task, of a queue or of all, in the order of their ids.

    A string is a queue's name or a task's path. With `state=None`, jobs in any state count.
    """
    if using is None and hasattr(task_or_queue, "module_path"):
        using = database_of(task_or_queue.get_backend())
    jobs = Job.objects.using(sql.database(using)).order_by("id")
    if isinstance(task_or_queue, Queue):
        jobs = Job.objects.using(task_or_queue.alias).in_queue(task_or_queue.name).order_by("id")
    elif isinstance(task_or_queue, str):
        jobs = jobs.filter(Q(queue=task_or_queue) | Q(task=task_or_queue))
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
        """Assert that `count` matching jobs are waiting (by default, at least one); return them.

        `payload` matches payload jobs; `args` and `kwargs` match tasks.
        """
        found = enqueued(task_or_queue, using=using)
        if hasattr(task_or_queue, "module_path"):
            stored = typed.dump(task_or_queue, args or [], kwargs or {})
            args, kwargs = args and stored[0], kwargs and stored[1]
        wanted = [job for job in found if _fits(job, payload, args, kwargs)]
        if len(wanted) != count if count is not None else not wanted:
            raise AssertionError(
                f"Expected {'at least 1' if count is None else count} matching job(s), "
                f"found {len(wanted)}. Waiting jobs for {_name(task_or_queue)}:\n{_describe(found)}"
            )
        return wanted

    def assertNothingEnqueued(  # noqa: N802
        self, task_or_queue: Any = None, *, using: str | None = None
    ) -> None:
        """Assert that no jobs are waiting, optionally for one task or queue."""
        found = enqueued(task_or_queue, using=using)
        if found:
            raise AssertionError(
                f"Expected no waiting jobs, found {len(found)}:\n{_describe(found)}"
            )


def _describe(jobs: list[Job]) -> str:
    """List jobs, with a hint about why `run_due` may have left them waiting."""
    lines = []
    for job in jobs:
        blocked = " (blocked)" if job.is_blocked else ""
        lines.append(f"  {job}{blocked}: {job.task or 'payload'} {job.payload_text:.200}")
        if job.last_error:
            lines.append(f"    Last error: {job.last_error:.200}")
    return "\n".join(lines) or "  none"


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
