"""lease: ready -> leased, committed before any work starts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import connections
from django.db.models import F
from django.db.models.functions import Coalesce, Least

from .. import compat, sql
from ..clock import Ahead, Now, monotonic
from ..exceptions import LeaseInTransaction
from ..fields import UTCDateTimeField
from ..models import COUNT_LIMIT, Job, State, fence_after
from . import expiry, on_dead, settle

# Seconds that one claim may spend on a backlog of expired jobs.
EXPIRY_BUDGET = 10.0
LEASE = sql.Move(
    "lease",
    lambda given: {
        "state": State.LEASED.value,
        "attempts": Least(F("attempts") + 1, COUNT_LIMIT),
        "fence": fence_after(),
        "leased_by": given("worker"),
        "leased_at": Now(),
        "lease_expires_at": Ahead(given("seconds")),
        "started_at": Coalesce("started_at", Now(), output_field=UTCDateTimeField()),
        "progress": None,
        "progress_note": "",
    },
    {"worker": "text", "seconds": "float"},
)


def lease(alias: str, claim: sql.Claim) -> list[Job]:
    """Lease up to `claim.count` due jobs of one lane, in its order, cancelling expired ones.

    Raises LeaseInTransaction inside an open transaction (a test's own excepted): after a rollback
    the jobs would run without a lease.
    """
    refuse_transaction(connections[alias])
    until = monotonic() + EXPIRY_BUDGET
    while monotonic() < until:
        jobs = _lease(alias, claim)
        expired = [job for job in jobs if expiry.seconds_left(job, claim.policy.expires) <= 0]
        if not expired:
            return jobs
        # Start over, so that no lease runs down while a backlog is cancelled.
        expiry.cancel_leased(alias, expired, [*{*jobs} - {*expired}])
        expiry.sweep(alias, claim.lane, claim.policy.expires)
    return []


def _lease(alias: str, claim: sql.Claim) -> list[Job]:
    connection = connections[alias]
    dialect = sql.dialect(connection)
    if claim.policy.on_dead is None:
        jobs = dialect.lease(connection, claim, LEASE)
    else:
        with dialect.read_committed(connection):
            jobs = dialect.lease(connection, claim, LEASE)
            on_dead.record(alias, jobs, claim.policy)
    for job in jobs:
        job.held_fence = job.fence
    return jobs


def refuse_transaction(connection: Any) -> None:
    """Raise LeaseInTransaction where `atomic(durable=True)` refuses, and without autocommit."""
    if compat.in_transaction(connection):
        raise LeaseInTransaction(
            f"Jobs cannot be leased inside a transaction on {connection.alias!r}: the lease must "
            "be committed before the work starts. Lease outside atomic(), with autocommit on."
        )


def return_strays(alias: str, worker: str, knows: Callable[[Job], bool]) -> None:
    """Release the jobs leased in a worker's name that it does not know of.

    A connection that breaks after the commit of a lease, and before its response, leaves them
    behind. While the worker leases, call this only on the thread that does so: no other knows
    whether a response is still to come.
    """
    leased = Job.objects.using(alias).filter(
        state=State.LEASED, lease_expires_at__isnull=False, leased_by=worker
    )
    # A job that is settled meanwhile has another fence, and is left alone.
    strays = [
        job for job in leased.only("id", "queue", "job_id", "fence", "gated") if not knows(job)
    ]
    if strays:
        settle.apply(alias, [settle.released(job) for job in strays])
