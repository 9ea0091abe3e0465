"""Counts the statements of this process, its CPU time, and that of its PostgreSQL sessions."""

import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from django.db.backends.signals import connection_created

from benchmarks.harness.processes import nanoseconds_of


class Cost(NamedTuple):
    """Microseconds of CPU time, and statements. `server` is 0 without a local PostgreSQL."""

    process: float
    server: float
    statements: float


class Meter:
    """Create it before the first connection. It covers those of all threads."""

    def __init__(self):
        self._statements = 0
        self._nanoseconds = {}
        self._sessions = {}
        connection_created.connect(self._attach)

    def measure(self, work, items):
        """Do the work, and return its output and its cost for each item."""
        before = self._read()
        output = work()
        pairs = zip(before, self._read(), strict=True)
        return output, Cost(*((end - start) / items for start, end in pairs))

    def _read(self):
        for connection in list(self._sessions):
            self._read_session(connection)
        return 1e6 * time.process_time(), sum(self._nanoseconds.values()) / 1e3, self._statements

    def _attach(self, *, connection, **kwargs):
        if self._count not in connection.execute_wrappers:
            connection.execute_wrappers.append(self._count)
        if connection.vendor == "postgresql":
            pid = connection.connection.info.backend_pid
            with suppress(FileNotFoundError):
                if Path(f"/proc/{pid}/comm").read_text() == "postgres\n":
                    self._sessions[connection] = pid

    def _count(self, execute, sql, params, many, context):
        self._statements += 1
        result = execute(sql, params, many, context)
        # A worker's sessions have ended by the time it returns.
        self._read_session(context["connection"])
        return result

    def _read_session(self, connection):
        if pid := self._sessions.get(connection):
            try:
                self._nanoseconds[pid] = nanoseconds_of(pid)
            except (FileNotFoundError, ProcessLookupError):
                del self._sessions[connection]
