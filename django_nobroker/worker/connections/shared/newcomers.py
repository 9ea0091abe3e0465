"""Starts no more jobs of a task while many of them wait for their first shared connection.

A stopping worker can release a job that hasn't started, but has to wait for one that has. Jobs of
other tasks or priorities still start, because they may not need a connection, and the jobs that
hold the connections may be waiting for them.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any


def group_of(claimed: Any) -> Hashable:
    """Return the group in which a claimed job is counted: its task and priority."""
    return claimed.handler.name, claimed.job.priority


class Newcomers:
    """Counts each group's jobs that are in line for their first connection. Thread-safe."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._lock = threading.Lock()
        self._in_line: Counter[Hashable] = Counter()
        # By group: an event for each job that awaits its start, the oldest first.
        self._awaiting_start: dict[Hashable, deque[threading.Event]] = {}

    def start_event(self, group: Hashable) -> threading.Event | None:
        """Return the event that a job must wait for, or None if it may start now."""
        with self._lock:
            if self._in_line[group] <= self._most and not self._awaiting_start.get(group):
                return None
            may_start = threading.Event()
            self._awaiting_start.setdefault(group, deque()).append(may_start)
            return may_start

    @contextmanager
    def in_line(self, group: Hashable) -> Iterator[None]:
        """Count a job during this block. Afterwards, another may start in its stead."""
        with self._lock:
            self._in_line[group] += 1
        try:
            yield
        finally:
            with self._lock:
                self._in_line[group] -= 1
                self._start_next(group)

    def wake_all(self) -> None:
        """End the waits, because the worker has released the jobs that awaited their start."""
        with self._lock:
            for group in list(self._awaiting_start):
                self._start_all(group)

    def _start_next(self, group: Hashable) -> None:
        if not self._in_line[group]:
            # Nobody is left in line to start them later.
            self._start_all(group)
        elif self._in_line[group] <= self._most and self._awaiting_start.get(group):
            self._awaiting_start[group].popleft().set()

    def _start_all(self, group: Hashable) -> None:
        for may_start in self._awaiting_start.pop(group, ()):
            may_start.set()
