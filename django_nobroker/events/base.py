"""The outcome of one attempt, as it is passed to the log, signals, mail and counters."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ..exceptions import LeaseLost, NobrokerError
from ..integrations import adapters
from ..models import Job
from ..output.texts import JobTexts
from ..sql import Transition
from ..tasks import SUPPORTED
from ..transitions.settle import Outcome


@dataclass(slots=True)
class Event:
    """A committed outcome, or one that came too late."""

    job: Job
    outcome: Outcome
    # The exception that the handler raised. For other failures, one is built from the outcome.
    error: BaseException | None = None
    # How long the attempt ran, if that is known.
    seconds: float = 0.0
    # The job was cancelled or leased again meanwhile, so the outcome was not written.
    is_lost: bool = False
    # The task was forwarded to another backend, which reports its result.
    is_forwarded: bool = False
    # The TaskResult that was sent with task_started.
    task_result: Any = None
    # The move that was written, if any.
    move: Transition | None = field(init=False)
    # Whether the attempt failed because its lease expired.
    is_expiry: bool = field(init=False)

    def __post_init__(self) -> None:
        self.move = None if self.is_lost else self.outcome.move
        self.is_expiry = bool(self.outcome.values.get("losses"))
        if self.error is None and (failure := self.outcome.failure) is not None:
            kind = LeaseLost if self.is_expiry else NobrokerError
            self.error = kind(failure.message.removeprefix(f"{kind.__name__}: "))

    @property
    def is_task(self) -> bool:
        """Whether Django's task signals apply."""
        return SUPPORTED and bool(self.job.task) and not adapters.is_adapted(self.job)

    @property
    def texts(self) -> JobTexts:
        """Masks the job's secrets."""
        # The error of an expired lease quotes no secrets. Don't load the payload to mask it: its
        # size may be what killed the worker.
        return JobTexts(self.job, with_secrets=self.is_expiry)
