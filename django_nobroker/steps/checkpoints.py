"""The checkpoints of one attempt.

The handler's writes, the step and a fenced update of the job commit together or not at all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import cached_property
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.db import connections, transaction
from django.db.models import QuerySet

from .. import compat, payloads, sql
from ..arguments import seconds_of, whole_number
from ..clock import Ahead, Now
from ..exceptions import QueueError, SerializationError, StepError
from ..models import Job, Step
from ..models.keys import checked_key
from ..transitions import steps
from .keyset import Keyset
from .loops import Loop


class Checkpoints:
    """Runs the steps of a leased job. A worker's subclass can also suspend the job."""

    def __init__(self, job: Job, lease_seconds: float) -> None:
        self.job = job
        self.lease_seconds = lease_seconds
        self._names: set[str] = set()

    @property
    def alias(self) -> str:
        """The job's database."""
        return sql.database(self.job._state.db)

    def each(self, queryset: QuerySet[Any], chunk_size: int, name: str | None) -> Loop[Any]:
        """See `Job.each`."""
        with self.validating():
            keyset = Keyset(queryset, self.alias)
            size = whole_number(chunk_size, "chunk_size", least=1)
        return Loop(self, keyset, size, keyset.label if name is None else name)

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """See `Job.step`."""
        if not callable(function):
            raise self.error(f"step {name!r} needs a function: job.step(name, function, *args).")
        step = self.begin(name, Step.Kind.STEP)
        if step.finished_at is None:
            call = async_to_sync(function) if iscoroutinefunction(function) else function
            with self.transaction(step):
                result = call(*args, **kwargs)
                with self.validating():
                    step.value = payloads.encode(result, f"the result of step {name!r}")
                step.finished_at = Now()
            self.committed()
        return payloads.decode(step.value, lambda: f"the result of {step}")

    def sleep(self, name: str, duration: float | timedelta) -> None:
        """See `Job.sleep`."""
        with self.validating():
            seconds = seconds_of(duration, f"the duration of sleep {name!r}")
        step = self.begin(name, Step.Kind.SLEEP)
        if step.finished_at is not None:
            return
        if step.wake_at is None:
            with self.transaction(step):
                step.wake_at = Ahead(max(seconds, 0.0))
        else:
            now = Step.objects.using(self.alias).values_list(Now(), flat=True).get(pk=step.pk)
            seconds = (step.wake_at - now).total_seconds()
        if seconds > 0:
            self.suspend(seconds)
        with self.transaction(step):
            step.finished_at = Now()

    def begin(self, name: str, kind: Step.Kind) -> Step:
        """Return the stored step with this name, or an unsaved one."""
        if not isinstance(name, str):
            raise self.error(f"the name of a step must be a string, not {type(name).__name__}.")
        with self.validating():
            checked_key(name, "the name of a step")
        if self.in_transaction():
            raise self.error(
                f"step {name!r} needs a transaction of its own. Remove atomic=True from the "
                "policy, and do not call it inside atomic(), step() or each()."
            )
        step = self.stored.get(name) or Step(job_id=self.job.id, name=name, kind=kind)
        if name in self._names or step.kind != kind:
            raise self.error(f"the step name {name!r} is used twice. Give each a different name.")
        self._names.add(name)
        return step

    @contextmanager
    def transaction(self, step: Step) -> Iterator[None]:
        """Commit the block's writes together with the step."""
        with self.atomic():
            # Before the handler's own hooks, which may raise.
            transaction.on_commit(self._reset_counts, using=self.alias)
            connection = connections[self.alias]
            with sql.dialect(connection).same_transaction(connection):
                yield
                connection.validate_no_broken_transaction()
            self.save(step)
        # A TestCase runs no hooks.
        self._reset_counts()

    def _reset_counts(self) -> None:
        self.job.attempts, self.job.snoozes = 1, 0

    def error(self, message: str) -> StepError:
        """Return the error for a mistake in the handler."""
        return StepError(f"{self.job}: {message}")

    @contextmanager
    def validating(self) -> Iterator[None]:
        """Turn validation errors into StepError, which names the job and is not retried."""
        try:
            yield
        except (QueueError, SerializationError) as error:
            raise self.error(str(error)) from None

    # Hooks for subclasses

    @cached_property
    def stored(self) -> dict[str, Step]:
        """The steps of earlier attempts, by name."""
        return {step.name: step for step in Step.objects.using(self.alias).filter(job=self.job.id)}

    def in_transaction(self) -> bool:
        """Return whether a checkpoint would not commit by itself."""
        return compat.in_atomic_block(connections[self.alias])

    def atomic(self) -> AbstractContextManager[None]:
        """Return the transaction of one checkpoint."""
        return transaction.atomic(using=self.alias)

    def save(self, step: Step) -> None:
        """Write a step; raise LeaseLost if the job is no longer held."""
        steps.save(self.alias, self.job, step, self.lease_seconds)

    def committed(self, *, is_early_exit: bool = False) -> None:
        """Called after each step and chunk. `is_early_exit`: by `break` or `return`."""

    def suspend(self, seconds: float) -> None:
        """Leave the handler, to run it again in this many seconds."""
        raise self.error("sleep() needs a worker. Call Queue.nack() with a delay instead.")
