"""Worker processes: started, watched, and ended with all that they started."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Seconds that a worker is given to end by itself.
GRACE = 15.0


class Ended(Exception):
    """A worker has ended, or did not do in time what was waited for."""


class Workers:
    """Commands that run side by side, each the leader of a process group of its own."""

    def __init__(self, commands, *, stop=signal.SIGTERM, **variables):
        self._commands = [[str(word) for word in command] for command in commands]
        self._stop = stop
        self._environment = os.environ | variables
        self._log = None
        self.processes = []

    def __enter__(self):
        self._log = tempfile.TemporaryFile()
        for command in self._commands:
            self.processes.append(
                subprocess.Popen(
                    command,
                    cwd=ROOT,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=self._log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            )
        return self

    def __exit__(self, *exc_info):
        for process in self.processes:
            if process.poll() is None:
                process.send_signal(self._stop)
        until = time.monotonic() + GRACE
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, until - time.monotonic()))
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._log.close()

    def until(self, condition, timeout, *, every=0.002):
        """Wait until a condition holds; return when, by the monotonic clock.

        Raises Ended, with what the workers said, if one of them ends before, or after so many
        seconds.
        """
        limit = time.monotonic() + timeout
        while not condition():
            if any(process.poll() is not None for process in self.processes):
                raise Ended(f"A worker ended too soon.\n{self.said()}")
            if time.monotonic() > limit:
                raise Ended(f"The workers were not done after {timeout:.0f} s.\n{self.said()}")
            time.sleep(every)
        return time.monotonic()

    def kill(self):
        """End the workers and their children at once, as a power cut would."""
        for process in list(self._all()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process.name), signal.SIGKILL)
        for process in self.processes:
            process.wait()

    def said(self):
        """Return the end of what the workers wrote."""
        size = os.fstat(self._log.fileno()).st_size
        return os.pread(self._log.fileno(), 2000, max(0, size - 2000)).decode(errors="replace")

    def resident(self):
        """Return the mebibytes of resident memory of the first worker."""
        status = Path(f"/proc/{self.processes[0].pid}/status").read_text()
        [line] = [line for line in status.splitlines() if line.startswith("VmRSS:")]
        return int(line.split()[1]) / 1024

    def proportional(self):
        """Return the mebibytes that the workers and their children use, shared pages split up."""
        lines = (
            line for one in self._all() for line in (one / "smaps_rollup").read_text().splitlines()
        )
        return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024

    def cpu_seconds(self):
        """Return the CPU time that the workers and their children have used."""
        return sum(map(_cpu_seconds, self._all()))

    def _all(self):
        pids = [process.pid for process in self.processes]
        while pids:
            process = Path(f"/proc/{pids.pop()}")
            for children in process.glob("task/*/children"):
                pids += children.read_text().split()
            yield process


def cpu_seconds_of(programs):
    """Return the CPU time that all local processes with these names have used."""
    seconds = 0.0
    for process in Path("/proc").glob("[0-9]*"):
        # It may just have ended. Its parent's time then includes its own.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (process / "comm").read_text().strip() in programs:
                seconds += _cpu_seconds(process)
    return seconds


def cpu_seconds_of_server(pid):
    """Return the CPU time of a process and its children, including those that have ended."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    seconds = _cpu_seconds(Path(f"/proc/{pid}"))
    for child in children:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            seconds += _cpu_seconds(Path(f"/proc/{child}"))
    return seconds


def nanoseconds_of(pid):
    """Return the exact CPU time of one thread, or of a process that has no others."""
    with open(f"/proc/{pid}/schedstat", "rb", buffering=0) as file:
        return int(file.read(100).split()[0])


def _cpu_seconds(process):
    fields = (process / "stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
