"""Reads the database's clock, which is the one that dates every change of a job."""

from __future__ import annotations

from datetime import datetime

from django.db.models import Max
from django.db.models.functions import Coalesce

from ..db.clock import Now
from ..models import PeriodicSetting

# The time, in a form that `aggregate()` accepts.
AGGREGATE_NOW = Coalesce(Max(Now()), Now())


def database_time(alias: str) -> datetime:
    """Return the time of the database."""
    # The ORM needs a table. This one is small, and an aggregate returns a row even if it's empty.
    now: datetime = PeriodicSetting.objects.using(alias).aggregate(now=AGGREGATE_NOW)["now"]
    return now
