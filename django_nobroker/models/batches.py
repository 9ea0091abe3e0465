"""Batch: a group of jobs that other jobs can wait for. It exists as its members' tickets."""

from __future__ import annotations

import re
import uuid
from typing import Any, NamedTuple, Self

from asgiref.sync import sync_to_async
from django.db import router, transaction
from django.db.models import Count

from .. import conf
from ..exceptions import QueueError
from .tickets import BATCH_PREFIX, Ticket, TicketQuerySet


class BatchProgress(NamedTuple):
    """The number of members in each state."""

    total: int = 0
    pending: int = 0
    done: int = 0
    dead: int = 0
    cancelled: int = 0

    @classmethod
    def of(cls, members: TicketQuerySet) -> Self:
        """Count member tickets."""
        counts = dict(members.values_list("state").annotate(Count("pk")))
        return cls(sum(counts.values()), **counts)


class Batch:
    """A new batch, or the existing one with this `id`.

    Pass it as `batch=` to add jobs and as `after=` to wait for them. As a context manager it is
    a transaction on the jobs' database, so that no worker sees half of it.
    """

    def __init__(self, id: str | None = None, *, using: str | None = None) -> None:
        if id is not None and not (isinstance(id, str) and re.fullmatch("[0-9a-f]{32}", id)):
            raise QueueError(f"{id!r:.80} is not a valid batch ID. Call Batch() to create a batch.")
        self.id = id or uuid.uuid4().hex
        self.alias = using or conf.current().database or str(router.db_for_write(Ticket))
        # Whether this instance created the batch, which then exists even without members.
        self.created = id is None
        # Whether anybody may add members. Afterwards only running members may.
        self.is_open = self.created
        self._blocks: list[transaction.Atomic] = []

    def __repr__(self) -> str:
        return f"<Batch {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Batch) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __enter__(self) -> Self:
        block = transaction.atomic(using=self.alias)
        block.__enter__()
        self._blocks.append(block)
        return self

    def __exit__(self, *exc_info: Any) -> None:
        block = self._blocks.pop()
        self.close()
        if exc_info[0] is not None:
            self.created = False
        block.__exit__(*exc_info)

    def close(self) -> None:
        """Accept further members only from running members. No effect inside the `with` block."""
        if not self._blocks:
            self.is_open = False

    @property
    def gate(self) -> str:
        """The name of its gate."""
        return f"{BATCH_PREFIX}{self.id}"

    @property
    def tickets(self) -> TicketQuerySet:
        """The tickets of its members."""
        return Ticket.objects.using(self.alias).filter(gate=self.gate, kind=Ticket.Kind.MEMBER)

    def progress(self) -> BatchProgress:
        """Count the members by state. Workers record a change a moment after it happens."""
        return BatchProgress.of(self.tickets)

    aprogress = sync_to_async(progress)
