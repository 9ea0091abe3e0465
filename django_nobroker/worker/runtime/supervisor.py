"""Runs a worker in several processes, and replaces those that end or stand still.

The parent uses no database and runs no job. Each child is the same program, started anew, in a
session of its own, so that Ctrl-C reaches only the parent. The two are tied by a socket. The child
reports on it that it is alive, is told to stop, and finds it closed if the parent dies.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

from ...clock import monotonic
from .waker import Waker

if TYPE_CHECKING:
    from .. import Worker

logger = logging.getLogger("django_nobroker")

# Tells a child the number of its socket, its place among the children, and how many there are.
VARIABLE = "NOBROKER_WORKER_CHILD"
# Exit codes that no new start mends: bad usage, missing tables, unknown format.
FATAL = (2, 4, 5)
# Exit codes that are no error during shutdown. 3: no database yet; 6: a handler was abandoned.
HARMLESS = (0, 3, 6)
# Seconds between two reports of a child, and without one until it is killed.
REPORT_EVERY = 1.0
SILENT_FOR = 60.0
# Exit codes of a child that has worked, and ended by one of its limits or by that of a handler.
PLANNED = (0, 6)
# A child that lives for fewer seconds is replaced after a pause, which grows each time.
SETTLED_AFTER = 10.0
FIRST_PAUSE = 0.5
LONGEST_PAUSE = 30.0
# Seconds that running jobs have when the parent is dead.
ORPHANED_FOR = 5.0
# Seconds between two looks at the children. A signal and the end of a child wake the parent.
NAP = 0.5
# What the parent sends to its children. Not signals: a service manager may send these to all
# processes, and two of them would end running jobs.
STOP, STOP_AT_ONCE = b".", b"!"


class Child:
    """One place among the children, and the process that has it."""

    def __init__(self, place: int, count: int) -> None:
        self.place = place
        self._count = count
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._started_at = 0.0
        self._pause = 0.0
        self.starts_at = 0.0
        # When it reported last; None until it does, since an import may take long.
        self.heard_at: float | None = None

    @property
    def is_running(self) -> bool:
        """Whether it has a process that was not seen to end."""
        return self._process is not None

    @property
    def pid(self) -> int | None:
        """The number of its process."""
        return None if self._process is None else self._process.pid

    def start(self) -> None:
        """Start the program of this process once more, as a child."""
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs:
            number = theirs.fileno()
            self._process = subprocess.Popen(
                [sys.executable, *sys.orig_argv[1:]],
                env={**os.environ, VARIABLE: f"{number} {self.place} {self._count}"},
                pass_fds=[number],
                start_new_session=True,
            )
        self._started_at = monotonic()
        self.heard_at = None

    def ended(self) -> int | None:
        """Return its exit code once it has ended, and plan the next start; else None."""
        code = None if self._process is None else self._process.poll()
        if code is None:
            return None
        now = monotonic()
        is_planned = self.heard_at is not None and code in PLANNED
        is_short = now - self._started_at < SETTLED_AFTER and not is_planned
        self._pause = min(max(2 * self._pause, FIRST_PAUSE), LONGEST_PAUSE) if is_short else 0.0
        self.starts_at = now + self._pause
        self._process = self.heard_at = None
        if self._socket is not None:
            self._socket.close()
        return code

    def listen(self, now: float) -> None:
        """Read its reports."""
        if self._socket is not None and self.is_running:
            with contextlib.suppress(OSError):
                if self._socket.recv(4096):
                    self.heard_at = now

    def stop(self, message: bytes) -> None:
        """Have it stop, gently or at once. One that is still starting does so as soon as it can."""
        if self._socket is not None and self.is_running:
            with contextlib.suppress(OSError):
                self._socket.send(message)

    def kill(self) -> None:
        """End its process."""
        if self._process is not None:
            self._process.kill()


class Supervisor:
    """The parent of some workers."""

    def __init__(self, count: int, *, replaces: bool) -> None:
        self._children = [Child(place, count) for place in range(count)]
        # Whether a child that ended by one of its limits gets a successor.
        self._replaces = replaces
        self._waker = Waker()
        self._signals: list[int] = []
        # Whether all end because of an exit code, and how often the children were told to stop.
        self._is_over = False
        self._told = 0
        self._code = 0
        self._checked_at = monotonic()
        # Whether a child has come as far as to run jobs. Until then there is only one, so that an
        # error in the options or the database is reported once.
        self._is_proven = False

    def run(self) -> int:
        """Keep the children running until a signal comes; return the exit code of the program."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD):
            signal.signal(number, self._signalled)
        while self._turn():
            self._wait()
        return self._code

    def _signalled(self, number: int, frame: object) -> None:
        if number != signal.SIGCHLD:
            self._signals.append(number)
        self._waker.wake()

    def _turn(self) -> bool:
        """Do what is due; return whether a child runs or is to be started."""
        now = monotonic()
        if now - self._checked_at > SILENT_FOR / 4:
            # This process stood still itself: what the children sent meanwhile is not yet read.
            for child in self._children:
                child.heard_at = now if child.heard_at else None
        self._checked_at = now
        for child in self._children:
            child.listen(now)
            self._is_proven = self._is_proven or child.heard_at is not None
            if (code := child.ended()) is not None:
                self._replace(child, code)
            elif child.heard_at is not None and now - child.heard_at > SILENT_FOR:
                logger.error("Worker process %s stands still and is killed.", child.place + 1)
                child.kill()
        self._stop_children()
        if not self._told:
            for child in self._children:
                is_allowed = self._is_proven or child.place == 0
                if is_allowed and not child.is_running and now >= child.starts_at:
                    self._start(child)
            return True
        return any(child.is_running for child in self._children)

    def _start(self, child: Child) -> None:
        try:
            child.start()
        except OSError as error:
            # The others work on.
            logger.error("Worker process %s cannot be started: %s", child.place + 1, error)
            child.starts_at = monotonic() + LONGEST_PAUSE

    def _replace(self, child: Child, code: int) -> None:
        """Plan the successor of a child that has ended, or the end of all."""
        self._is_proven = self._is_proven or code == 0
        if self._told:
            # One that was stopped before it listened to signals has a negative code.
            self._code = self._code or (0 if code in HARMLESS else max(0, code))
        elif code in FATAL:
            self._code = code
            self._is_over = True
        elif code == 0 and not self._replaces:
            child.starts_at = float("inf")
            if not any(one.is_running or one.starts_at < child.starts_at for one in self._children):
                self._is_over = True
        elif code != 0:
            logger.warning(
                "Worker process %s ended with %s; another starts.", child.place + 1, code
            )

    def _stop_children(self) -> None:
        """Tell the children once to let jobs finish, and to stop at once after a second signal."""
        wanted = min(2, len(self._signals)) or int(self._is_over)
        while self._told < wanted:
            self._told += 1
            for child in self._children:
                child.stop(STOP if self._told == 1 else STOP_AT_ONCE)

    def _wait(self) -> None:
        self._waker.wait(NAP)
        while os.getpid() == 1 and (pid := self._orphan()) is not None:
            os.waitpid(pid, 0)

    def _orphan(self) -> int | None:
        """Return a process that has ended and is nobody's: process 1 inherits those of handlers."""
        try:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return None
        own = {child.pid for child in self._children}
        return None if ended is None or ended.si_pid in own else ended.si_pid


class Parent:
    """What a child knows of its parent."""

    def __init__(self, number: int, place: int, count: int) -> None:
        self._socket = socket.socket(fileno=number)
        self._socket.set_inheritable(False)
        self.place = place
        self.count = count
        self._reported_at = 0.0

    @classmethod
    def of_this_process(cls) -> Parent | None:
        """Return the parent that started this process as a child, or None."""
        # Not for the programs that handlers start.
        given = os.environ.pop(VARIABLE, None)
        return None if given is None else cls(*map(int, given.split()))

    def report(self) -> None:
        """Tell the parent, at most once a second, that this process does not stand still."""
        now = monotonic()
        if now - self._reported_at >= REPORT_EVERY:
            self._reported_at = now
            # It may be dead, or stopped for so long that nothing more fits.
            with contextlib.suppress(OSError):
                self._socket.send(b".", socket.MSG_DONTWAIT)

    def watch(self, worker: Worker) -> None:
        """Stop a worker when the parent says so or dies. If it dies, jobs get 5 s to finish."""

        def wait() -> None:
            while message := self._message():
                worker.stop(at_once=message == STOP_AT_ONCE)
            logger.warning("The parent of this worker is gone: the worker stops.")
            worker.stop()
            time.sleep(ORPHANED_FOR)
            worker.stop(at_once=True)

        threading.Thread(target=wait, name="nobroker-parent", daemon=True).start()

    def _message(self) -> bytes:
        """Wait for a message; return none if the parent is dead."""
        try:
            return self._socket.recv(1)
        except OSError:
            return b""

    def shares(self, limits: dict[str, Any]) -> dict[str, Any]:
        """Return lower limits for all children but one, so that they do not all end together."""
        part = 1 - 0.2 * self.place / self.count
        found = {}
        # 0 is refused later.
        if limits["max_jobs"]:
            found["max_jobs"] = max(1, round(part * limits["max_jobs"]))
        if limits["max_time"]:
            found["max_time"] = part * limits["max_time"]
        return found
