"""The table in which the Celery bridge keeps what a broker or a Celery worker would."""

from __future__ import annotations

from django.db import models

from ..db.fields import AsciiField, KeyField, RawTextField, UncheckedTimeField
from .base import PinnedModel
from .job import KEY_LENGTH


class CeleryRecord(PinnedModel):
    """A value with a lifetime: a revocation, a part of a chord, or the state of the scheduler."""

    id = models.BigAutoField(primary_key=True)
    # ASCII, so that the unique index also fits InnoDB with 8 KiB pages.
    kind = AsciiField(max_length=16)
    # A task's id, a chord's id or a worker's identity.
    key = KeyField(max_length=KEY_LENGTH)
    name = KeyField(max_length=KEY_LENGTH)
    # JSON.
    value = RawTextField()
    # When workers delete the row.
    expires_at = UncheckedTimeField()

    class Meta:
        db_table = "nobroker_celery"
        default_permissions = ()
        constraints = (
            models.UniqueConstraint(fields=["kind", "key", "name"], name="nobroker_celery_name"),
        )
        indexes = (models.Index(fields=["expires_at"], name="nobroker_celery_expiry"),)

    def __str__(self) -> str:
        return f"{self.kind} {self.key} {self.name}"
