"""What handlers note: that they were called, and when. In a file that all processes map.

A handler adds one to a number in memory that is its thread's own, so that the note costs every
contestant the same tenth of a microsecond, and no lock, file or database. Times are those of the
monotonic clock, which on Linux is one clock for all processes.
"""

import contextlib
import fcntl
import mmap
import os
import threading
import time
from pathlib import Path

VARIABLE = "BENCHMARK_MARKS"
SLOTS = 1024
# In words of eight bytes: slots taken, then the slots' counts, their first times, and the stamps.
COUNTS = 1
FIRSTS = COUNTS + SLOTS
STAMPS = FIRSTS + SLOTS
WORD = 8


class Marks:
    """The notes of one contestant."""

    def __init__(self, path):
        self._file = open(path, "r+b")  # noqa: SIM115 - mapped for as long as the process lives
        self._map = mmap.mmap(self._file.fileno(), 0)
        with memoryview(self._map) as memory:
            self._whole = memory.cast("q")
            self._times = memory.cast("d")
        self._own = threading.local()
        os.register_at_fork(after_in_child=self._forget)

    @classmethod
    def create(cls, path, stamps):
        """Make the file, with room for so many stamps; processes started from here find it."""
        Path(path).write_bytes(bytes(WORD * (STAMPS + stamps)))
        os.environ[VARIABLE] = str(path)
        return cls(path)

    def count(self):
        """Note one call of a handler."""
        try:
            slot = self._own.slot
        except AttributeError:
            slot = self._own.slot = self._take()
        self._whole[slot] += 1

    def stamp(self, number):
        """Note that the handler of job `number` starts now."""
        self._times[STAMPS + number] = time.monotonic()

    @property
    def total(self):
        """How many calls were noted."""
        return sum(self._whole[COUNTS : COUNTS + self._whole[0]])

    @property
    def threads(self):
        """How many threads have noted a call."""
        return self._whole[0]

    @property
    def first(self):
        """When the first call of all was noted."""
        return min(self._times[FIRSTS : FIRSTS + self._whole[0]])

    def stamped(self, number):
        """Return when the handler of job `number` started; 0.0 if it has not."""
        return self._times[STAMPS + number]

    def close(self):
        """Let go of the file."""
        self._whole.release()
        self._times.release()
        self._map.close()
        self._file.close()

    def _take(self):
        """Take a slot that no other thread has."""
        with _locked(self._file):
            taken = self._whole[0]
            if taken == SLOTS:
                raise RuntimeError(f"More than {SLOTS} threads have run handlers.")
            self._times[FIRSTS + taken] = time.monotonic()
            self._whole[0] = taken + 1
        return COUNTS + taken

    def _forget(self):
        # What the parent's thread had is not the child's.
        self._own = threading.local()


@contextlib.contextmanager
def _locked(file):
    with _threads:
        fcntl.lockf(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.lockf(file, fcntl.LOCK_UN)


# A lock of a file is held by a process, not by one of its threads.
_threads = threading.Lock()


def here():
    """Return the notes that this process was started to write."""
    return Marks(os.environ[VARIABLE])
