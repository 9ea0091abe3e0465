"""Child processes that run measurements, with JSON input and output.

A child exits when its parent does, even if the parent is killed.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from .errors import MeasurementFailed

# Seconds between checks for an interrupt.
POLL_INTERVAL = 0.1
# Report the last N characters of a failed child's output.
MAX_OUTPUT = 3000


def environment() -> dict[str, str]:
    """Return the environment for a child, with this process's sys.path."""
    path = os.pathsep.join(place or os.getcwd() for place in sys.path)
    return {**os.environ, "PYTHONPATH": path}


class Child:
    """A running child process.

    With `leads` it starts a new session, and its process group is killed with it. It then gets no
    signals from the terminal: the parent handles Ctrl-C.
    """

    def __init__(self, task: Mapping[str, Any], *, leads: bool = False) -> None:
        self._leads = leads
        self._answer, given = os.pipe()
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - closed by kill()
        command = [
            sys.executable,
            "-m",
            "django_nobroker.management.bench.child",
            json.dumps(task),
            str(given),
        ]
        try:
            self._process = subprocess.Popen(
                command,
                # Never written to: the child sees EOF when this process exits.
                stdin=subprocess.PIPE,
                stdout=self._output,
                stderr=self._output,
                env=environment(),
                pass_fds=[given],
                start_new_session=leads,
            )
        finally:
            os.close(given)

    def answer(self, check: Callable[[], None] = lambda: None) -> Any:
        """Wait for the answer, and return it.

        `check` is called ten times a second, and may raise. Raises MeasurementFailed, with the
        child's output, if it exits without a result.
        """
        try:
            if data := self._read(check):
                return json.loads(data)
            raise MeasurementFailed(f"A measurement failed.\n{self._output_tail()}")
        finally:
            self.kill()

    def kill(self) -> None:
        """Kill the process if it is running, and its group if it is the leader."""
        pipe: Any = self._process.stdin
        if pipe.closed:
            return
        with suppress(ProcessLookupError):
            if self._leads:
                os.killpg(self._process.pid, signal.SIGKILL)
            else:
                self._process.kill()
        # Reap only after killing the group, so that the pid cannot be reused before.
        self._process.wait()
        pipe.close()
        os.close(self._answer)
        self._output.close()

    def is_running(self) -> bool:
        """Return whether the process has not ended."""
        return self._process.poll() is None

    def _read(self, check: Callable[[], None]) -> bytes:
        parts: list[bytes] = []
        while True:
            check()
            if select.select([self._answer], [], [], POLL_INTERVAL)[0]:
                part = os.read(self._answer, 65536)
                if not part:
                    return b"".join(parts)
                parts.append(part)

    def _output_tail(self) -> str:
        self._output.seek(0)
        return self._output.read().decode(errors="replace").strip()[-MAX_OUTPUT:]
