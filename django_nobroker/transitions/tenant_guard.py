"""Refuses to change another tenant's jobs through a text subject, such as "order:7".

Only the project knows whether two tenants mean the same thing by it. Skipping the other's jobs
could lose a message or a cancellation in silence, so the caller gets an error. Owners other than
the tenant don't count, because users do share documents.
"""

from __future__ import annotations

from collections.abc import Sequence

from .. import conf
from ..exceptions import QueueError
from ..middleware import chain, owners
from ..models import Job, JobQuerySet, tenants
from ..models.conditions import PerRow
from ..values import metadata
from .selection import asks_for_subject


def check_subjects(
    jobs: JobQuerySet, states: Sequence[str], *, batch_subject: str | None = None
) -> None:
    """Raise QueueError if a text subject has selected another tenant's job in one of these states.

    Pass `batch_subject` if the jobs are the members of a batch that was found by its subject.
    """
    if not (conf.current().middleware or tenants.current_schema()):
        return
    if not (batch_subject or asks_for_subject(jobs)):
        return
    jobs = jobs.for_write()
    if jobs.query.is_sliced or jobs.query.combinator:
        # send() accepts these, which can't be filtered.
        jobs = Job.objects.using(jobs.db).filter(pk__in=[*jobs.values_list("pk", flat=True)])
    of_tenants = PerRow(state__in=states, metadata_text__contains=metadata.TENANT_OR_SCHEMA_TEXT)
    rows = jobs.filter(of_tenants).order_by().values_list("pk", "queue", "subject", "metadata_text")
    caller = None
    for pk, queue, own_subject, text in rows:
        subject = batch_subject or own_subject
        if not subject or tenants.model_of(subject):
            continue
        if caller is None:
            caller = _calling_tenant()
        if not caller:
            return
        if owners.conflict(caller, owners.scope_in(text)):
            raise QueueError(
                f"Another tenant has a job with the subject {subject!r} (job {pk} in queue "
                f"{queue}), so nothing was done. Include the tenant in the subject. To reach all "
                "tenants, select none."
            )


def _calling_tenant() -> owners.Owner:
    values = {"tenant": chain.metadata_if_any().get("tenant")}
    return owners.scope_in(metadata.encode(values, {metadata.SCHEMA: tenants.current_schema()}))
