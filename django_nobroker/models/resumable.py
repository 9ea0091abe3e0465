"""The methods of a job that let its handler resume. The `steps` package implements them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from asgiref.sync import sync_to_async
from django.db.models import QuerySet

from ..exceptions import QueueError


class ResumableMixin:
    """Each name may be used once per job. Misuse raises StepError, which is not retried."""

    # A `steps.Checkpoints`, set by whoever runs the job.
    checkpoints: Any = None

    def each(
        self, queryset: QuerySet[Any], chunk_size: int = 500, *, name: str | None = None
    ) -> Any:
        """Return a context manager that iterates over the rows this job has not processed yet.

        Each chunk commits together with the cursor. `name` defaults to the model's label.
        """
        return self._get_checkpoints().each(queryset, chunk_size, name)

    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function in a transaction that stores its JSON result, and return the result.

        Later attempts get the stored result without a call.
        """
        return self._get_checkpoints().step(name, function, args, kwargs)

    def sleep(self, name: str, duration: float | timedelta) -> None:
        """Leave the handler and run it again after `duration`, when this call returns at once."""
        self._get_checkpoints().sleep(name, duration)

    astep = sync_to_async(step)
    asleep = sync_to_async(sleep)

    def _get_checkpoints(self) -> Any:
        if self.checkpoints is None:
            raise QueueError(
                f"{self} is not running in this process, so it cannot save a checkpoint. Use the "
                "instance that the handler receives; in a test, call testing.run_due()."
            )
        return self.checkpoints
