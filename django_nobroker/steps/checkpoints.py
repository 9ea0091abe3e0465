"""The implementation of `job.each()`, `job.step()`, `job.sleep()` and `job.receive()`."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.db.models import Manager, QuerySet

from ..compat import cached_property
from ..db.clock import Ahead, Now
from ..exceptions import MessageTimeout
from ..interrupts import interruptible
from ..models import Step
from ..output.logs import about
from ..output.texts import remember_secrets
from ..values import payloads
from ..values.arguments import CENTURY, seconds_of, whole_number
from .keyset import Keyset
from .loops import Loop
from .positions import Positions
from .remembered import RememberedCalls

logger = logging.getLogger("django_nobroker")


class Checkpoints(RememberedCalls):
    """Runs the steps of a leased job. A worker's subclass can also suspend the job."""

    # Whether the job starts again after its first loop, so that a developer sees what that loses.
    restarts_as_trial = False

    def each(self, rows: Any, chunk_size: int, name: str | None, total: int | None) -> Loop[Any]:
        """See `Job.each`."""
        with self.validating():
            size = whole_number(chunk_size, "chunk_size", least=1)
            if total is not None:
                whole_number(total, "total", least=0, most=2**63 - 1)
            if isinstance(rows, QuerySet | Manager):
                keyset = Keyset(rows, self.alias)
                return Loop(self, keyset, size, keyset.label if name is None else name, total)
            positions = Positions(rows)
        if name is None:
            raise self.error(
                f"each() takes a queryset, or a {type(rows).__name__} with a name: "
                'job.each(items, name="rows").'
            )
        return Loop(self, positions, size, name, total)

    def loop_ended(self) -> None:
        # Only once, because each run passes all earlier loops again.
        has_resumed = any(
            step.kind == Step.Kind.EACH and step.rows_done for step in self.stored.values()
        )
        # A restart would also repeat a remembered call around the loop.
        if self.restarts_as_trial and not has_resumed and not self.is_in_call:
            logger.warning(
                "%s starts again after its loop, as it may after any chunk. Local variables and "
                "files are then lost, so keep totals in the loop's state. This trial happens only "
                "in tests and with DEBUG.",
                self.job,
                extra=about(self.job),
            )
            self.suspend(0)

    def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """See `Job.step`."""
        step = self.begin_step(name, function, "step")
        if step.finished_at is None:
            call = async_to_sync(function) if iscoroutinefunction(function) else function
            with self.transaction(step):
                with self.freeing_name_on_error(step):
                    result = interruptible(partial(call, *args, **kwargs))
                self.set_result(step, result)
            self.committed()
        return self.result_of(step)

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

    def receive(self, name: str, timeout: float | timedelta | None) -> Any:
        """See `Job.receive`."""
        with self.validating():
            seconds = None if timeout is None else seconds_of(timeout, f"the timeout of {name!r}")
        step = self.begin(name, Step.Kind.MESSAGE)
        # A wait that timed out does so on every run, even if the message has arrived since.
        is_open = self._timeouts[name] >= step.rows_done
        if is_open and (step.value is None or step.finished_at is None):
            self._wait(step, seconds)
        if self._timeouts[name] < step.rows_done:
            self._timeouts[name] += 1
            self.free_name(name)
            self.stored[name] = step
            raise MessageTimeout(
                f"{self.job} did not receive the message {name!r} in time. To handle this in the "
                "job, catch MessageTimeout.",
                name=name,
            )
        value = payloads.decode(step.value or "", lambda: f"the message of {step}")
        return remember_secrets(self.job, name, value)

    @cached_property
    def _timeouts(self) -> Counter[str]:
        """How many waits for each name have timed out in this run."""
        return Counter()

    def _wait(self, step: Step, timeout: float | None) -> None:
        """Record that a message is received or has timed out, or else suspend the job."""
        with self.transaction(step):
            now = self.lock_message(step)
            if timeout is None:
                step.wake_at = None
            elif step.wake_at is None:
                step.wake_at = now + timedelta(seconds=min(max(timeout, 0.0), CENTURY))
            left = CENTURY if step.wake_at is None else (step.wake_at - now).total_seconds()
            is_waiting = step.value is None and left > 0
            if is_waiting:
                step.finished_at = None
            else:
                step.rows_done += step.value is None
                step.wake_at, step.finished_at = None, now
        if is_waiting:
            self.suspend(left, step.name)
        self.committed()

    def reopen(self, error: MessageTimeout) -> None:
        """Undo a timeout that the handler did not catch, so that a retry waits again."""
        if (step := self.stored.get(error.name)) is not None and step.rows_done:
            with self.transaction(step):
                self.lock_message(step)
                step.rows_done, step.finished_at = step.rows_done - 1, None
