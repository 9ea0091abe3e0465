"""The implementation of `job.each()`, `job.step()` and `job.sleep()`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.db.models import QuerySet

from ..clock import Ahead, Now
from ..models import Step
from ..values import payloads
from ..values.arguments import seconds_of, whole_number
from .base import BaseCheckpoints
from .keyset import Keyset
from .loops import Loop


class Checkpoints(BaseCheckpoints):
    """Runs the steps of a leased job. A worker's subclass can also suspend the job."""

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
            raise self.error(f"step {name!r} requires a function: job.step(name, function, *args).")
        step = self.begin(name, Step.Kind.STEP)
        if step.finished_at is None:
            call = async_to_sync(function) if iscoroutinefunction(function) else function
            with self.transaction(step):
                try:
                    result = call(*args, **kwargs)
                except BaseException:
                    # The handler may catch this and try the step again.
                    self._names.remove(name)
                    raise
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
        with self.transaction(step):
            if step.wake_at is None:
                step.wake_at = Ahead(max(seconds, 0.0))
            else:
                now = Step.objects.using(self.alias).values_list(Now(), flat=True).get(pk=step.pk)
                seconds = (step.wake_at - now).total_seconds()
            step.finished_at = None if seconds > 0 else Now()
        if seconds > 0:
            self.suspend(seconds)
