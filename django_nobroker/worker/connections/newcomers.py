"""Holds jobs back while many of their task wait for their first shared connection.

A stopping worker can release a job that hasn't started, but has to wait for one that has. Jobs of
other tasks aren't held back, because they may not need that connection, and the holders may be
waiting for them.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager


class Newcomers:
    """Counts each task's jobs that are in line for their first connection. Thread-safe."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._lock = threading.Lock()
        self._in_line: Counter[str] = Counter()
        # The events that start the jobs of each task that are held back, oldest first.
        self._held_back: dict[str, deque[threading.Event]] = {}

    def hold_back(self, task: str) -> threading.Event | None:
        """Return the event that a job must wait for, or None if it may start now."""
        with self._lock:
            if self._in_line[task] <= self._most and not self._held_back.get(task):
                return None
            turn = threading.Event()
            self._held_back.setdefault(task, deque()).append(turn)
            return turn

    @contextmanager
    def in_line(self, task: str) -> Iterator[None]:
        """Count a job during this block. Afterwards, another may start in its stead."""
        with self._lock:
            self._in_line[task] += 1
        try:
            yield
        finally:
            with self._lock:
                self._in_line[task] -= 1
                self._start_next(task)

    def wake_all(self) -> None:
        """End the waits, because the worker has released the jobs that it held back."""
        with self._lock:
            for task in list(self._held_back):
                self._start_all(task)

    def _start_next(self, task: str) -> None:
        if not self._in_line[task]:
            # Nobody is left whose turn would start them.
            self._start_all(task)
        elif self._in_line[task] <= self._most and self._held_back.get(task):
            self._held_back[task].popleft().set()

    def _start_all(self, task: str) -> None:
        for turn in self._held_back.pop(task, ()):
            turn.set()
