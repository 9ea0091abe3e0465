"""Reads and writes the bridge's records: JSON values that expire, in the job database."""

from __future__ import annotations

import json
from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from django.db import IntegrityError, transaction
from django.db.models import QuerySet

from .. import sql
from ..db.clock import Ahead, Now
from ..models import CeleryRecord

DAY = 86400.0
CHUNK = 500


class Kind(StrEnum):
    """What a record is about."""

    REVOKED = "revoked"
    CHORD = "chord"
    PART = "part"
    ADDED_PART = "added part"
    WORKER = "worker"
    COMMAND = "command"
    LEASE = "lease"
    LAST_RUN = "last run"
    BEAT_ERROR = "beat error"


class Records:
    """The records of one kind and key, by name."""

    def __init__(self, kind: Kind, key: str = "") -> None:
        self._columns = {"kind": kind.value, "key": key}

    @property
    def rows(self) -> QuerySet[CeleryRecord]:
        """The rows, including expired ones."""
        return _table().filter(**self._columns)

    @property
    def live(self) -> QuerySet[CeleryRecord]:
        """The rows that have not expired."""
        return self.rows.filter(expires_at__gt=Now())

    def get(self, name: str) -> Any:
        """Return one value, or None."""
        text = self.live.filter(name=name).values_list("value", flat=True).first()
        return text and json.loads(text)

    def read(self) -> dict[str, Any]:
        """Return all values, the oldest first."""
        rows = self.live.order_by("pk").values_list("name", "value")
        return {name: json.loads(text) for name, text in rows}

    def put(self, values: Mapping[str, Any], seconds: float) -> None:
        """Insert or replace values, which expire after `seconds`."""
        rows = [self._row(name, value, seconds) for name, value in values.items()]
        key = ["kind", "key", "name"]
        sql.upsert(_table(), rows, key=key, update=["value", "expires_at"], batch_size=CHUNK)

    def add(self, name: str, value: Any, seconds: float) -> bool:
        """Insert a value; return False if the name is taken."""
        alias = sql.database(None)
        try:
            with transaction.atomic(using=alias):
                self._row(name, value, seconds).save(using=alias, force_insert=True)
        except IntegrityError:
            return False
        return True

    def keep_for(self, seconds: float) -> None:
        """Change when all values expire."""
        self.rows.update(expires_at=Ahead(seconds))

    def _row(self, name: str, value: Any, seconds: float) -> CeleryRecord:
        text = json.dumps(value)
        return CeleryRecord(**self._columns, name=name, value=text, expires_at=Ahead(seconds))


def _table() -> QuerySet[CeleryRecord]:
    return CeleryRecord.objects.using(sql.database(None))


def keys(kind: Kind) -> QuerySet[CeleryRecord, Any]:
    """Return a subquery for the keys that have records of a kind."""
    return _table().filter(kind=kind.value).values("key")


def prune() -> None:
    """Delete a batch of expired records. An expired lease stays: the health check reports it."""
    expired = _table().filter(expires_at__lte=Now()).exclude(kind=Kind.LEASE.value)
    if ids := list(expired.values_list("pk", flat=True)[:CHUNK]):
        expired.filter(pk__in=ids).delete()
