"""Raises an exception in a job from a signal handler, such that the job's clean-up runs."""

from __future__ import annotations

import asyncio
import dis
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from ... import interrupts


class Raiser:
    """For the main thread."""

    # Puts back the trace function of a debugger, if it was replaced.
    _restore_trace: Callable[[], None] | None = None

    def raise_at(
        self, frame: FrameType, raise_error: Callable[[], None], *, in_hooks: bool = False
    ) -> bool:
        """Call `raise_error` in the job, now or in a moment; return False if that isn't safe.

        `in_hooks` allows it in a callback of on_commit().
        """
        if (job := _suspended_job(frame)) is not None:
            is_safe = interrupts.may_suspend(frame) and interrupts.may_raise_at_signal(job.gr_frame)
            raise_error = partial(_raise_in_greenlet, job, raise_error)
        else:
            is_safe = interrupts.may_raise_at_signal(frame)
            is_safe = is_safe or (in_hooks and interrupts.may_raise_in_hook(frame))
            if sys.version_info >= (3, 13) and _instruction(frame) == "JUMP_BACKWARD":
                raise_error = partial(self._raise_after_jump, frame, raise_error)
        if is_safe:
            raise_error()
        return is_safe

    def restore(self) -> None:
        """Undo what `raise_at` has changed. Call it after the job."""
        if self._restore_trace is not None:
            self._restore_trace()
            self._restore_trace = None

    def _raise_after_jump(self, frame: FrameType, raise_error: Callable[[], None]) -> None:
        """Raise at the start of a loop's next iteration, with a trace function.

        Python handles signals at the jump that ends an iteration, but may compile that instruction
        as if it were outside the enclosing `try` and `with` blocks, and so skip their clean-up.
        """

        def trace(frame: FrameType, event: str, argument: object) -> Any:
            if event != "opcode" or _instruction(frame) == "NOP":
                return trace
            sys.settrace(None)
            raise_error()
            return None

        self._restore_trace = self._restore_trace or partial(sys.settrace, sys.gettrace())
        frame.f_trace, frame.f_trace_opcodes = trace, True
        sys.settrace(lambda *call: None)


def _instruction(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


def _suspended_job(frame: FrameType | None) -> Any:
    """Return the job's greenlet if it waits for another one, as in Playwright, or else None."""
    if (module := sys.modules.get("greenlet")) is None or interrupts.is_under_worker(frame):
        return None
    found = module.getcurrent().parent
    while found is not None and not interrupts.is_under_worker(found.gr_frame):
        found = found.parent
    return found


def _raise_in_greenlet(greenlet: Any, raise_error: Callable[[], None]) -> None:
    """Raise in the job, and leave the running greenlet intact: the job's clean-up may need it."""
    try:
        raise_error()
    except BaseException as error:
        # When the running greenlet is resumed, its event loop must not go on waiting for old I/O.
        with suppress(RuntimeError):
            asyncio.get_running_loop().call_soon_threadsafe(lambda: None)
        greenlet.throw(error)
