"""Keeps the statements for MySQL and MariaDB within the server's max_allowed_packet."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

from django.db.backends.base.base import BaseDatabaseWrapper

from ..exceptions import SerializationError
from .assignments import Row
from .base import NewJobs
from .session_values import asked, session_value
from .shared import parts

# Bytes of a statement that every server accepts: the smallest usual max_allowed_packet is 1 MiB.
SMALL = 960 * 1024
# The variable that limits the size of a statement, and the bytes reserved for the SQL itself.
PACKET = "max_allowed_packet"
OVERHEAD = 16 * 1024


def make_room(connection: BaseDatabaseWrapper, new: NewJobs, text: str) -> None:
    """Raise SerializationError if a payload does not fit into a statement.

    A session keeps the packet limit that it started with. If the server's limit has been
    raised, the session is replaced: at once, or after its current transaction.
    """
    if (size := escaped_size(text)) <= SMALL:
        return
    what = f"A payload for queue {new.columns['queue']}"
    limit = session_value(connection, f"SELECT @@{PACKET}")
    if size > limit - OVERHEAD:
        refuse(text, what, asked(connection, f"SELECT @@GLOBAL.{PACKET}"))
        if connection.in_atomic_block or not connection.get_autocommit():
            # Django closes the connection after the request, and a worker after the job.
            connection.close_at, connection.errors_occurred = 0.0, True
            raise SerializationError(
                f"{what} of {size:,} bytes is too large for this connection, which was opened "
                f"before {PACKET} was raised from {limit:,} bytes. Try again in a new "
                "transaction. Outside of requests and jobs, call "
                "django.db.close_old_connections() first."
            )
        connection.close()


def refuse(text: str, what: str, limit: int) -> None:
    """Raise SerializationError for a text that does not fit into a statement of `limit` bytes."""
    limit -= OVERHEAD
    if (size := escaped_size(text)) > limit:
        raise SerializationError(
            f"{what} of {size:,} bytes exceeds the server's {PACKET} of {limit:,} bytes. Raise "
            "the limit, or store large data elsewhere and enqueue its key."
        )


def escaped_size(text: str) -> int:
    """Return the bytes that a payload takes inside a statement."""
    return len(text) + text.count('"') + text.count("\\") + text.count("'")


def packets(texts: Sequence[str], limit: int, metadata: str = "") -> Iterator[list[str]]:
    """Cut payloads into batches that fit into `limit` bytes, or hold a single payload."""
    # A row has other columns too.
    rest = 512 + escaped_size(metadata)
    return parts(texts, [escaped_size(text) + rest for text in texts], limit)


def row_size(row: Row) -> int:
    """Return about how many bytes the values of a row take inside a statement, as JSON."""
    return 128 + sum(
        4 * len(text) if len(text) < 1000 else escaped_size(json.dumps(text, ensure_ascii=False))
        for text in row
        if isinstance(text, str)
    )
