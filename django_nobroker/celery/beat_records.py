"""What Celery's scheduler keeps in the job database: its lease, its runs and its failures."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from datetime import datetime
from hashlib import sha256
from itertools import islice
from typing import Any

from django.utils.translation import gettext as _

from .. import conf, sql
from ..db.clock import Ahead, Now
from ..reports.presence import Presence
from .app import get_app
from .records import DAY, Kind, Records

logger = logging.getLogger("django_nobroker")

# A dead holder is replaced within VISIBILITY_TIMEOUT, or this many seconds if that is longer.
SHORTEST_TAKEOVER = 10.0
# Seconds for which an entry's failure fails the health check, unless the entry runs before.
KEEP_FAILURE = 600.0
# The longest sleep, in seconds.
POLL = 1.0
# A yearly schedule must still find its last run.
KEEP_LAST_RUN = 800 * DAY

leases, last_runs, errors = map(Records, (Kind.LEASE, Kind.LAST_RUN, Kind.BEAT_ERROR))


def lease_seconds() -> float:
    """Return how long the lease lasts without a renewal."""
    # A successor needs up to one POLL to notice that the lease is free, and then has to start.
    return max(conf.current().defaults.visibility_timeout, SHORTEST_TAKEOVER) - 2 * POLL


def is_running() -> bool:
    """Return whether any process holds the lease."""
    return leases.live.exists()


def forget_lease() -> None:
    """Delete an expired lease, once no scheduler is needed any more."""
    if (expired := leases.rows.filter(expires_at__lte=Now())).exists():
        expired.delete()


def note_runs(times: dict[str, datetime], *, has_run: bool = True) -> None:
    """Record when entries last ran or, without `has_run`, when they were first seen."""
    last_runs.put(_run_values(times, has_run), KEEP_LAST_RUN)
    if has_run:
        errors.rows.filter(name__in=[*map(digest, times)]).delete()


def _run_values(times: dict[str, datetime], has_run: bool) -> dict[str, Any]:
    return {digest(name): [name, at.isoformat(), has_run] for name, at in times.items()}


def note_failures(names: Iterable[str], seconds: float = KEEP_FAILURE) -> None:
    """Fail the health check for some seconds, or until these entries run."""
    errors.put({digest(name): name for name in names}, seconds)


def log_failure(name: str, error: Exception) -> None:
    """Log that an entry cannot be published."""
    message = "Celery's schedule %r cannot be published. Other schedules keep running."
    logger.error(message, name, exc_info=error)


def digest(name: str) -> str:
    """Return the name of an entry's records. Its own name may be longer than the column."""
    return sha256(str(name).encode()).hexdigest()


def problems(*, is_expected: bool) -> list[str]:
    """Return what the health check reports. `is_expected`: even if no scheduler has run yet."""
    found = errors.read()
    if error := found.pop("", None):
        return [_("Celery's scheduler failed: %s. See the workers' log.") % error]
    if names := sorted(map(repr, found.values())):
        listed = ", ".join(names[:5]) + ", …" * (len(names) > 5)
        return [_("Celery's scheduler cannot publish %s. See the workers' log.") % listed]
    presence, queue = Presence(sql.database(None)), get_app().conf.task_default_queue
    if not leases.rows.exists():
        # A worker that is up may only have older settings.
        is_missing = is_expected and not presence.identities
    else:
        grace = min(max(presence.grace(queue), lease_seconds()), KEEP_LAST_RUN)
        is_missing = leases.rows.filter(expires_at__lt=Ahead(-grace)).exists()
    if is_missing:
        return [_("No worker runs Celery's scheduler. Start one, or check the workers' log.")]
    return []


def are_noted(runs: dict[str, datetime]) -> bool:
    """Return whether these runs, which are written all or none, have been recorded."""
    values = _run_values(runs, True).items()
    return any(last_runs.get(name) == value for name, value in islice(values, 1))
