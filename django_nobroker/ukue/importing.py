"""Moves jobs from a ukue file into the project, each exactly once.

No transaction spans both databases, so a batch moves in four steps:

1. Its rows are reserved in the file under a random token.
2. The jobs are inserted, in one transaction with a receipt for that token.
3. The rows are deleted from the file.
4. The receipt is deleted.

Any importer finishes the reserved batches that it finds. The receipt tells it to skip step 2.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Iterator
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

from django.db import IntegrityError, transaction

from .. import conf, transitions
from ..exceptions import NobrokerError, QueueError
from ..models import BLOCKED_TIME, COUNT_LIMIT, Format, Job, State
from ..transitions.conflicts import retry_on_conflict
from ..transitions.transfers import check_import
from ..values.arguments import EARLIEST
from ..values.failures import Failure
from . import codec
from .file import Row, UkueFile

# A batch ends after this many jobs, or bytes of payload.
CHUNK_JOBS = 500
CHUNK_BYTES = 2**20
# A token also records the state that its jobs had.
TOKEN = re.compile(r"nobroker:(ready|dead):[0-9a-f]{32}")


class Import:
    """One pass over the jobs that are in the file when it is created."""

    def __init__(self, file: UkueFile, alias: str, queues: Collection[str] = ()) -> None:
        self.file = file
        self.alias = alias
        # Why jobs cannot be moved, one message for each job or queue.
        self.problems: list[str] = []
        self._last_id = file.last_id()
        self._counts = {
            queue: count for queue, count in file.counts().items() if not queues or queue in queues
        }
        self.total = sum(self._counts.values())
        # The number of jobs that stay because a worker holds them.
        self.running = 0

    def run(self) -> Iterator[int]:
        """Move the jobs, and yield the size of each batch."""
        for queue in self._counts:
            try:
                conf.checked_queue_name(queue)
            except QueueError as error:
                self.problems.append(
                    f"{error} Its jobs were not imported. Rename the queue in the file."
                )
            else:
                yield from self._move_queue(queue)

    def _move_queue(self, queue: str) -> Iterator[int]:
        with self.file.transaction():
            self.file.end_expired_leases(queue)
        tokens = self.file.tokens(queue)
        unfinished = [token for token in tokens if TOKEN.fullmatch(str(token))]
        self.running += len(tokens) - len(unfinished)
        yield from map(self._move_batch, dict.fromkeys(unfinished))
        # Dead letters first: they tend to be older, which matters in an ordered queue.
        for state in ("dead", "ready"):
            after = 0
            while True:
                token = f"nobroker:{state}:{secrets.token_hex(16)}"
                with self.file.transaction():
                    rows = first_batch(
                        self.file.rows(queue, state, after=after, until=self._last_id)
                    )
                    usable = list(filter(self._can_store, rows))
                    self.file.reserve(usable, token)
                if not rows:
                    break
                after = rows[-1].id or 0
                yield self._move_batch(token) if usable else 0

    def _can_store(self, row: Row) -> bool:
        try:
            check_import(self.alias, row.queue, fields_of(row)["payload_text"])
        except NobrokerError as error:
            self.problems.append(f"Job {row.id} in queue {row.queue} stays in the file: {error}")
            return False
        return True

    def _move_batch(self, token: str) -> int:
        _, state, batch = token.split(":")
        receipts, key = Format.objects.using(self.alias), f"ukue:{batch}"

        @transaction.atomic(using=self.alias, durable=True)
        def insert() -> int:
            try:
                with transaction.atomic(using=self.alias):
                    receipts.create(key=key)
            except IntegrityError:
                return 0
            # Read after taking the receipt: another importer may have done all four steps by now.
            rows = self.file.reserved(token)
            jobs = [Job(**fields_of(row._replace(state=state))) for row in rows]
            transitions.import_jobs(self.alias, jobs)
            return len(jobs)

        count = retry_on_conflict(self.alias, insert)
        with self.file.transaction():
            self.file.delete_reserved(token)
        retry_on_conflict(self.alias, receipts.filter(key=key).delete)
        return count


def first_batch(rows: Iterator[Row]) -> list[Row]:
    """Return as many rows as fit in a batch."""
    batch, size = [], 0
    for row in islice(rows, CHUNK_JOBS):
        batch.append(row)
        size += len(as_bytes(row.payload))
        if size >= CHUNK_BYTES:
            break
    return batch


def fields_of(row: Row) -> dict[str, Any]:
    """Return the fields of the job for a row; raise NobrokerError if it cannot be stored."""
    fields = {
        "queue": row.queue,
        "state": row.state,
        "payload_text": codec.from_bytes(as_bytes(row.payload)),
        "priority": _number(row, "priority", -100, 100),
        "attempts": _number(row, "attempts", 0, COUNT_LIMIT),
        "max_attempts": _number(row, "max_attempts", 1, COUNT_LIMIT),
        "available_at": _time(row, "run_at"),
        "created_at": _time(row, "created_at"),
        "finished_at": _time(row, "updated_at") if row.state == State.DEAD else None,
    }
    if row.last_error:
        failure = Failure.remote(as_bytes(row.last_error).decode(errors="replace"))
        fields |= {"error_class": failure.error_class, "last_error": failure.message}
    return fields


def as_bytes(value: object) -> bytes:
    """Return a column as bytes, whether it was written as a blob, a text or a number."""
    return value if isinstance(value, bytes) else str(value).encode(errors="surrogateescape")


def _number(row: Row, column: str, least: int, most: int) -> int:
    value = getattr(row, column)
    if not isinstance(value, int | float):
        raise QueueError(f"{column} must be a number, not {value!r:.80}.")
    return int(max(least, min(value, most)))


def _time(row: Row, column: str) -> datetime:
    # From BLOCKED_TIME on, a job would count as blocked.
    latest = int(BLOCKED_TIME.timestamp() - 1) * 1000
    return EARLIEST + timedelta(milliseconds=_number(row, column, 0, latest))
