"""The Task class of this backend, which adds the options of jobs to Django's.

`@task` makes one wherever the alias in TASKS is ours.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Self

from asgiref.sync import sync_to_async
from django.db import transaction

from .. import conf
from ..gates import GateOptions, Gates, combine
from ..values.arguments import Expires, checked_expires
from .framework import InvalidTask, Task, task_backends

if TYPE_CHECKING:
    from django.db.models import Model

# Options of `@policy`, including their names in other task queues.
OF_POLICY = {
    "max_attempts": "max_attempts",
    "max_retries": "max_attempts",
    "retries": "max_attempts",
    "backoff": "backoff",
    "retry_backoff": "backoff",
    "atomic": "atomic",
    "retry_on": "retry_on",
    "autoretry_for": "retry_on",
    "dead_on": "dead_on",
    "timeout": "timeout",
    "time_limit": "timeout",
    "forward_to": "forward_to",
    "on_dead": "on_dead",
    "on_failure": "on_dead",
    "link_error": "on_dead",
    "typed": "typed",
    "limit": "limit",
    "rate": "rate",
    "rate_limit": "rate",
    "unique": "unique",
    "ordered": "ordered",
}
# Task options, keyed by their names in other task queues.
OF_TASK = {
    "queue": "queue_name",
    "delay": "run_after",
    "countdown": "run_after",
    "eta": "run_after",
    "unique_key": "job_id",
}
# The arguments that using() accepts.
CHOICES = ("priority", "queue_name", "run_after", "backend", "job_id", "subject", "expires")
GATES = tuple(GateOptions.__annotations__)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobTask(Task):  # type: ignore[type-arg]
    """A task, with the choices that only jobs have."""

    # The key of the job, unique in its queue: enqueueing it again writes nothing.
    job_id: str | None = None
    # The job's subject, in its stored form.
    subject: str | None = None
    # Overrides the `expires` of its policy.
    expires: Expires | None = None
    # Overrides the gates of its policy, one by one.
    gates: Gates | None = field(default=None, compare=False, repr=False)

    def __new__(cls, **given: Any) -> Self:
        """Refuse what no task takes, with what to write instead."""
        known = [field.name for field in fields(cls) if field.name != "func"]
        _refuse_unknown("@task", given.keys() - {"func"}, known)
        run_after = given.get("run_after")
        if not isinstance(run_after, datetime | None):
            raise InvalidTask(
                "run_after must be a datetime, such as timezone.now() + timedelta(minutes=5), "
                f"not {run_after!r:.80}."
            )
        return object.__new__(cls)

    def get_backend(self) -> Any:
        """Return the backend, as Django does, but without an import at each enqueue."""
        return task_backends[self.backend]

    def using(
        self,
        *,
        job_id: str | None = None,
        subject: str | Model | None = None,
        expires: Expires | None = None,
        **given: Any,
    ) -> Self:
        """Return the task with other options: Django's, `job_id`, `subject`, `expires` and gates.

        They mean what they mean for Queue.enqueue(). Raises QueueError for one that cannot be
        stored.
        """
        from ..models.keys import checked_key, subject_of

        gates = {name: given.pop(name) for name in GATES if name in given}
        _refuse_unknown("using()", given, CHOICES + GATES)
        own = {
            "job_id": checked_key(job_id, "job_id"),
            "subject": subject_of(subject),
            "expires": checked_expires(expires),
            "gates": combine(self.gates, gates),
        }
        chosen: Any = {name: value for name, value in own.items() if value is not None}
        task: Any = Task.using(self, **given) if given or not chosen else self
        changed: Self = replace(task, **chosen) if chosen else task
        return changed

    def enqueue_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """Validate the call now, and enqueue it when the transaction on COMMIT_DATABASE commits."""
        backend = self.get_backend()
        if hasattr(backend, "enqueue_on_commit"):
            backend.enqueue_on_commit(self, args, kwargs)
        else:
            alias = conf.current().commit_database
            transaction.on_commit(lambda: backend.enqueue(self, args, kwargs), using=alias)

    async def aenqueue_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """See enqueue_on_commit()."""
        await sync_to_async(lambda: self.enqueue_on_commit(*args, **kwargs))()


def _refuse_unknown(what: str, given: Iterable[str], known: Sequence[str]) -> None:
    """Raise TypeError for a name that is not known, with what to write instead."""
    for name in given:
        if name in OF_POLICY:
            raise TypeError(
                f"{what} does not accept {name}. Put @policy({OF_POLICY[name]}=...), from "
                "django_nobroker, on the line below @task."
            )
        if name in OF_TASK:
            raise TypeError(f"{what} does not accept {name}. Use {OF_TASK[name]}=... instead.")
        if name not in known:
            raise TypeError(f"{what} does not accept {name}. Valid options are {', '.join(known)}.")
