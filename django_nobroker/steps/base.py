"""The checkpoints of one attempt.

The handler's writes, the step and a fenced update of the job commit together or not at all.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import datetime
from functools import cached_property

from django.db import IntegrityError, connections, transaction

from .. import compat, sql
from ..exceptions import LeaseLost, QueueError, SerializationError, StepError
from ..models import Job, Step
from ..transitions import messages, settle, steps
from ..values.keys import checked_key


class BaseCheckpoints:
    """Looks up the steps of a leased job, and saves them."""

    # The transaction of the chunk that a loop has open.
    chunk: ExitStack | None = None

    def __init__(self, job: Job, lease_seconds: float) -> None:
        self.job = job
        self.lease_seconds = lease_seconds
        self._names: set[str] = set()

    @property
    def alias(self) -> str:
        """The job's database."""
        return sql.database(self.job._state.db)

    def begin(self, name: str, kind: Step.Kind) -> Step:
        """Return the stored step with this name, or an unsaved one."""
        if not isinstance(name, str):
            raise self.error(f"the name of a step must be a string, not {type(name).__name__}.")
        with self.validating():
            checked_key(name, "the name of a step")
        if self.in_transaction():
            raise self.error(
                f"step {name!r} must run in its own transaction. Remove atomic=True from the "
                "policy, and do not call it inside atomic(), step() or each()."
            )
        step = self.stored.get(name) or Step(job_id=self.job.id, name=name, kind=kind)
        if name in self._names or step.kind != kind:
            raise self._name_taken(name)
        self._names.add(name)
        return step

    def _name_taken(self, name: str) -> StepError:
        return self.error(
            f"the name {name!r} is used twice. Give each step, loop, sleep and message of a job "
            "its own name."
        )

    @contextmanager
    def transaction(self, step: Step) -> Iterator[None]:
        """Commit the block's writes together with the step."""
        step.rows_before, is_saving = step.rows_done, False
        try:
            with self.atomic():
                # Before the handler's own hooks, which may raise.
                transaction.on_commit(self._reset_counts, using=self.alias)
                connection = connections[self.alias]
                with sql.dialect(connection).same_transaction(connection):
                    yield
                    connection.validate_no_broken_transaction()
                is_saving = True
                self.save(step)
        except LeaseLost:
            if is_saving and settle.still_held(self.alias, [self.job]):
                # The rollback has given the lease back, so this transaction had ended it.
                raise self.error(
                    f"{step.name!r} cancelled, deleted or settled its own job, and was rolled "
                    "back. Do that after the step or the each() block."
                ) from None
            if is_saving:
                self.lost()
            raise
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
        try:
            steps.save(self.alias, self.job, step, self.lease_seconds)
        except IntegrityError:
            self.outdated(step)

    def outdated(self, step: Step) -> None:
        """Raise, because a message or an earlier attempt has written a step since it was read."""
        raise self._name_taken(step.name) from None

    def lost(self) -> None:
        """Called when a checkpoint has found that the job is no longer held."""

    def lock_message(self, step: Step) -> datetime:
        """Lock the job against deliveries, and reload a message; return the current time."""
        if not settle.lock(self.alias, self.job):
            raise settle.lease_lost(self.alias, self.job)
        messages.deliver_to(self.alias, {self.job.id: self.job.id})
        return steps.reload(self.alias, step)

    def committed(self, *, is_early_exit: bool = False, has_more_rows: bool = False) -> None:
        """Called after each step and chunk. `is_early_exit`: by `break` or `return`."""

    def suspend(self, seconds: float, message: str | None = None) -> None:
        """Leave the handler, to run it again in this many seconds or when a message arrives."""
        raise self.error(
            "sleep() and receive() require a worker. Call Queue.nack() with a delay instead."
        )
