"""A ukue file in format 1, and all SQL that is run on it.

Other programs use the file at the same time, so each write is one short transaction.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from .. import __version__
from ..db.clock import monotonic
from ..exceptions import QueueError

FORMAT_VERSION = 1
APPLICATION_ID = int.from_bytes(b"ukue")
# Seconds to wait for another program's transaction.
BUSY_TIMEOUT = 5.0
# The end of a lease that never expires: 9999-01-01, in milliseconds.
NEVER = 253_370_764_800_000

NOW = "(CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER))"
SCHEMA = f"""
CREATE TABLE ukue_meta (key TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE ukue_jobs (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    queue TEXT NOT NULL CHECK (length(queue) BETWEEN 1 AND 200),
    payload BLOB NOT NULL,
    state TEXT NOT NULL DEFAULT 'ready' CHECK (state IN ('ready', 'running', 'done', 'dead')),
    priority INTEGER NOT NULL DEFAULT 0 CHECK (priority BETWEEN -100 AND 100),
    attempts INTEGER NOT NULL DEFAULT 0 CHECK (attempts >= 0),
    max_attempts INTEGER NOT NULL DEFAULT 10 CHECK (max_attempts >= 1),
    run_at INTEGER NOT NULL DEFAULT {NOW},
    lease_until INTEGER,
    token TEXT,
    last_error TEXT,
    created_at INTEGER NOT NULL DEFAULT {NOW},
    updated_at INTEGER NOT NULL DEFAULT {NOW}
);
CREATE INDEX ukue_jobs_due ON ukue_jobs (queue, priority, run_at, id) WHERE state = 'ready';
CREATE INDEX ukue_jobs_next ON ukue_jobs (queue, run_at) WHERE state = 'ready';
CREATE INDEX ukue_jobs_leases ON ukue_jobs (lease_until) WHERE state = 'running';
CREATE INDEX ukue_jobs_state ON ukue_jobs (state, queue, id);
INSERT INTO ukue_meta VALUES
    ('format_version', {FORMAT_VERSION}),
    ('created_at', {NOW}),
    ('created_by', 'django-nobroker {__version__}');
PRAGMA application_id = {APPLICATION_ID}
"""


class Row(NamedTuple):
    """A job in the file. Times are milliseconds since 1970. SQLite enforces none of the types."""

    id: int | None
    queue: str
    state: str
    payload: bytes | str
    last_error: str | None
    priority: int
    attempts: int
    max_attempts: int
    run_at: int
    created_at: int
    updated_at: int


COLUMNS = ", ".join(Row._fields)


@contextmanager
def open_file(path: Path, *, create: bool = False) -> Iterator[UkueFile]:
    """Open a ukue file. Any other file raises QueueError, and is not written to."""
    if not create and not path.exists():
        raise QueueError(f"{path} does not exist.")
    if path.exists() and path.stat().st_size == 1:
        # SQLite would take it for an empty database, and overwrite it.
        raise QueueError(f"{path} is not a ukue file. It was not changed.")
    # Absolute, because SQLite gives a special meaning to names such as ":memory:".
    connection = sqlite3.connect(path.absolute(), timeout=BUSY_TIMEOUT, isolation_level=None)
    with closing(connection):
        # By default, one row with invalid UTF-8 fails the whole query.
        connection.text_factory = lambda data: data.decode(errors="surrogateescape")
        connection.execute("PRAGMA synchronous = FULL")
        file = UkueFile(path, connection)
        if create and file.is_blank():
            file.create_tables()
        file.check_format()
        yield file


def is_busy(error: sqlite3.Error) -> bool:
    """Return whether an error means that another program has locked the file."""
    return error.sqlite_errorname.startswith("SQLITE_BUSY")


class UkueFile:
    """An open ukue file."""

    def __init__(self, path: Path, connection: sqlite3.Connection) -> None:
        self.path = path
        self._connection = connection

    def _column(self, sql: str, *params: Any) -> list[Any]:
        return [value for (value,) in self._connection.execute(sql, params)]

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Hold the write lock, and commit unless the block raises."""
        with self._connection:
            self._begin()
            yield

    def _begin(self) -> None:
        # SQLite backs off to ten tries per second, which can miss every gap of a busy writer.
        deadline = monotonic() + BUSY_TIMEOUT
        self._column("PRAGMA busy_timeout = 0")
        try:
            while not self._connection.in_transaction:
                try:
                    self._connection.execute("BEGIN IMMEDIATE")
                except sqlite3.OperationalError as error:
                    if not is_busy(error) or monotonic() > deadline:
                        raise
                    time.sleep(0.001)
        finally:
            self._column(f"PRAGMA busy_timeout = {BUSY_TIMEOUT * 1000:.0f}")

    def is_blank(self) -> bool:
        """Return whether the database has no tables, and no application has marked it."""
        is_marked = self._column("PRAGMA application_id") != [0]
        return not is_marked and not self._column("SELECT name FROM sqlite_master")

    def create_tables(self) -> None:
        """Set up a blank file, unless another program does so first."""
        self._column("PRAGMA journal_mode = WAL")
        with self.transaction():
            if self.is_blank():
                for statement in SCHEMA.split(";"):
                    self._connection.execute(statement)

    def check_format(self) -> None:
        """Raise QueueError unless the file has ukue's tables in format 1."""
        if not {"ukue_meta", "ukue_jobs"} <= {*self._column("SELECT name FROM sqlite_master")}:
            raise QueueError(f"{self.path} is not a ukue file. It was not changed.")
        versions = self._column("SELECT value FROM ukue_meta WHERE key = 'format_version'")
        if versions != [str(FORMAT_VERSION)]:
            found = f"format version {versions[0]!r:.20}" if versions else "no format version"
            raise QueueError(
                f"{self.path} has {found}, but only version {FORMAT_VERSION} is supported. "
                "It was not changed."
            )

    def counts(self) -> dict[str, int]:
        """Return the number of jobs in each queue, without those that are done."""
        sql = """SELECT queue, COUNT(*) FROM ukue_jobs WHERE state IN ('ready', 'running', 'dead')
            GROUP BY queue ORDER BY queue"""
        return dict(self._connection.execute(sql))

    def last_id(self) -> int:
        """Return the highest id, or 0."""
        return self._column("SELECT MAX(id) FROM ukue_jobs")[0] or 0

    def rows(self, queue: str, state: str, *, after: int, until: int) -> Iterator[Row]:
        """Yield the jobs of a queue in one state and a range of ids, in order."""
        sql = f"""SELECT {COLUMNS} FROM ukue_jobs
            WHERE state = ? AND queue = ? AND id > ? AND id <= ? ORDER BY id"""
        return map(Row._make, self._connection.execute(sql, (state, queue, after, until)))

    def end_expired_leases(self, queue: str) -> None:
        """Put back the jobs whose worker has vanished, as ukue does before a claim."""
        self._connection.execute(
            f"""UPDATE ukue_jobs
            SET state = CASE WHEN attempts >= max_attempts THEN 'dead' ELSE 'ready' END,
                lease_until = NULL, token = NULL, last_error = 'lease expired', updated_at = {NOW}
            WHERE state = 'running' AND queue = ? AND COALESCE(lease_until, 0) <= {NOW}""",
            (queue,),
        )

    def reserve(self, rows: Iterable[Row], token: str) -> None:
        """Lease jobs indefinitely, so that no ukue worker ever runs them."""
        self._connection.executemany(
            "UPDATE ukue_jobs SET state = 'running', lease_until = ?, token = ? WHERE id = ?",
            [(NEVER, token, row.id) for row in rows],
        )

    def tokens(self, queue: str) -> list[Any]:
        """Return the token of each running job of a queue."""
        sql = "SELECT token FROM ukue_jobs WHERE state = 'running' AND queue = ?"
        return self._column(sql, queue)

    def reserved(self, token: str) -> list[Row]:
        """Return the jobs that are leased with a token."""
        sql = f"SELECT {COLUMNS} FROM ukue_jobs WHERE state = 'running' AND token = ?"
        return sorted(map(Row._make, self._connection.execute(sql, (token,))))

    def delete_reserved(self, token: str) -> None:
        """Delete the jobs that are leased with a token."""
        sql = "DELETE FROM ukue_jobs WHERE state = 'running' AND token = ?"
        self._connection.execute(sql, (token,))

    def add(self, rows: Iterable[Row]) -> None:
        """Insert jobs, all or none."""
        sql = f"INSERT INTO ukue_jobs ({COLUMNS}) VALUES ({', '.join('?' * len(Row._fields))})"
        with self.transaction():
            self._connection.executemany(sql, rows)
