"""The checkpoints of a task that ImmediateBackend runs."""

from __future__ import annotations

from copy import copy
from datetime import UTC, datetime

from django.db import connections
from django.utils import timezone

from .. import compat
from ..models import Job, Step
from ..outcomes import Suspend
from ..steps import Checkpoints


class ImmediateCheckpoints(Checkpoints):
    """For a job without a row: keeps its steps in memory, and skips sleeps."""

    restarts_as_trial = True

    def __init__(self, job: Job, steps: dict[str, Step], *, is_atomic: bool) -> None:
        super().__init__(job, 0.0)
        self._steps = steps
        self.stored = {name: copy(step) for name, step in steps.items()}
        # A worker would not share the transaction of the code that enqueues.
        self._depth = -1 if is_atomic else compat.atomic_depth(connections[self.alias])

    def in_transaction(self) -> bool:
        return compat.atomic_depth(connections[self.alias]) > self._depth

    def save(self, step: Step) -> None:
        saved = self._steps[step.name] = copy(step)
        if step.kind == Step.Kind.SLEEP:
            saved.finished_at = timezone.now()

    def before_call(self) -> None:
        """Do nothing, because there is no lease to lose."""

    def lock_message(self, step: Step) -> datetime:
        step.value = self._steps.get(step.name, step).value
        return datetime.now(UTC)

    def suspend(self, seconds: float, message: str | None = None) -> None:
        if message is not None or not seconds:
            raise Suspend(seconds, message)
