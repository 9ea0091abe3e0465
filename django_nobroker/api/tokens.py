"""Lease tokens: the fence of a lease, signed for one job and one client. Nothing is stored."""

from __future__ import annotations

from contextlib import suppress

from django.core import signing
from django.db import connections

from .. import sql
from ..conf import APIClient
from ..exceptions import LeaseLost
from ..models import Job


def make_token(client: str, job: Job) -> str:
    """Return the token for a job that was just leased."""
    return _signer(client, job).sign(str(job.lease_fence))


def find_job(client: APIClient, pk: int, token: str) -> Job:
    """Return the job that a token was made for, with its fence. The lease may have ended."""
    connection = connections[sql.database()]
    job = sql.dialect(connection).get_as_leased(connection, pk)
    if job is not None and job.queue in client.queues and token.isascii():
        with suppress(signing.BadSignature):
            job.held_fence = int(_signer(client.name, job).unsign(token))
            return job
    raise not_held(pk)


def not_held(pk: int) -> LeaseLost:
    """Return the error for any token that does not hold a job. It reveals nothing about the job."""
    return LeaseLost(
        f"This token does not hold job {pk}: the lease expired, or the job was finished, cancelled "
        "or deleted. Stop working on it. If jobs outlast their lease, call extend."
    )


def _signer(client: str, job: Job) -> signing.Signer:
    # Include the creation time, because a restored database reuses IDs.
    salt = f"django_nobroker.api:{client}:{job.id}:{job.created_at.timestamp()}"
    return signing.Signer(salt=salt)
