"""Batches with their progress, for the admin and `nobroker batches`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import datetime

from django.db.models import Exists, OuterRef, Q, QuerySet
from django.db.models.functions import Lower
from django.utils.translation import gettext, gettext_lazy

from ..models import UNFINISHED, BatchProgress, BatchRecord, Job, State, Ticket
from ..models.batches import count_members
from ..models.conditions import PerRow
from ..models.job import job_subquery
from ..models.tickets import BATCH_PREFIX
from ..output.texts import JobTexts
from ..transitions.dependants import BATCH_CANCELLED
from .formatting import number

# The states that `count_members` reports, in the order of a progress bar.
LABELS = {
    State.DONE.value: gettext_lazy("%s done"),
    State.DEAD.value: gettext_lazy("%s dead"),
    Ticket.State.SKIPPED.value: gettext_lazy("%s skipped"),
    State.CANCELLED.value: gettext_lazy("%s cancelled"),
    State.LEASED.value: gettext_lazy("%s running"),
    State.READY.value: gettext_lazy("%s waiting"),
}


@dataclass(frozen=True, slots=True)
class BatchSummary:
    """A batch for display. Its name and subject are masked."""

    id: str
    name: str
    subject: str | None
    # None if it has no record.
    created_at: datetime | None
    # The number of members in each of the states in LABELS.
    counts: Counter[str]

    @property
    def title(self) -> str:
        """Its name, or the beginning of its ID."""
        return self.name or gettext("Batch %s") % self.id[:8]

    def matches(self, search: str) -> bool:
        """Return whether the text that is shown matches a search, as in `newest`."""
        is_named = search.lower() in self.name.lower()
        return is_named or search == self.subject or self.id.startswith(_id_in(search))

    @property
    def progress(self) -> BatchProgress:
        """The counts as `Batch.progress()` returns them."""
        return BatchProgress.from_counts(self.counts)


def _id_in(search: str) -> str:
    """Return the ID in the title of a batch without a name, or else the whole search."""
    start = search.rpartition(" ")[2]
    return start if search.lower() == (gettext("Batch %s") % start).lower() else search


def cancelled(alias: str, ids: Collection[str]) -> set[str]:
    """Return those of these batches whose cancellation has cancelled a job that waits for them."""
    if not ids:
        return set()
    # A job may wait for several batches. Its error names the one that was cancelled.
    reasons = Q()
    for pk in ids:
        named = Job.objects.filter(
            PerRow(state=State.CANCELLED, last_error__contains=f"{BATCH_CANCELLED} {pk}"),
            pk=OuterRef("job"),
        )
        reasons |= Q(Exists(named), gate=BATCH_PREFIX + pk)
    waiting = Ticket.objects.using(alias).filter(
        gate__in=[BATCH_PREFIX + pk for pk in ids], state__in=Ticket.DEPENDANT_STATES
    )
    gates = waiting.filter(PerRow(reasons)).values_list("gate", flat=True).distinct()
    return {gate.removeprefix(BATCH_PREFIX) for gate in gates}


def awaited(alias: str, ids: Collection[str]) -> set[str]:
    """Return those of these batches that have an unfinished dependant."""
    waiting = Ticket.objects.using(alias).filter(
        gate__in=[BATCH_PREFIX + pk for pk in ids], state__in=Ticket.DEPENDANT_STATES
    )
    unfinished = waiting.alias(now=job_subquery("state")).filter(now__in=UNFINISHED)
    gates = unfinished.values_list("gate", flat=True).distinct()
    return {gate.removeprefix(BATCH_PREFIX) for gate in gates}


def describe(counts: Counter[str]) -> str:
    """Return member counts as text, such as "7 done, 1 dead"."""
    parts = [label % number(counts[state]) for state, label in LABELS.items() if counts[state]]
    return ", ".join(parts) or gettext("No members")


def summarize(
    alias: str, records: Iterable[BatchRecord], *, with_secrets: bool = False
) -> list[BatchSummary]:
    """Count the members of these batches, with one query."""
    by_gate = {f"{BATCH_PREFIX}{record.pk}": record for record in records}
    counts = count_members(Ticket.objects.using(alias).filter(gate__in=by_gate))
    return [summary(one, counts[gate], with_secrets=with_secrets) for gate, one in by_gate.items()]


def summary(
    record: BatchRecord, counts: Counter[str], *, with_secrets: bool = False
) -> BatchSummary:
    """Return a batch whose members have been counted."""
    texts = JobTexts(Job(task="", backend="", payload_text="null"), with_secrets=with_secrets)
    subject = record.subject and texts.text(record.subject)
    created_at = record.created_at if isinstance(record.created_at, datetime) else None
    return BatchSummary(record.pk, texts.text(record.name), subject, created_at, counts)


def records_of(alias: str, ids: Collection[str]) -> list[BatchRecord]:
    """Return the records of these batches, with a blank one for each that has none."""
    found = BatchRecord.objects.using(alias).in_bulk(ids)
    return [found.get(pk) or BatchRecord(id=pk) for pk in ids]


def titles(alias: str, gates: Iterable[str]) -> dict[str, str]:
    """Return the masked names of the batches among these gates, for those that have one."""
    ids = [gate.removeprefix(BATCH_PREFIX) for gate in gates if gate.startswith(BATCH_PREFIX)]
    records = records_of(alias, ids)
    return {BATCH_PREFIX + one.pk: summary(one, Counter()).name for one in records if one.name}


def unfinished_named(alias: str, search: str, most: int) -> list[str]:
    """Return the gates of the unfinished batches among the newest `most` that match a search."""
    found = summarize(alias, newest(alias, most, search=search))
    # A search must not reveal the masked part of a name.
    return [
        BATCH_PREFIX + batch.id
        for batch in found
        if batch.matches(search) and any(batch.counts[state] for state in (*UNFINISHED, State.DEAD))
    ]


def newest(
    alias: str, most: int, *, search: str = "", subject: str | None = None, before: str = ""
) -> list[BatchRecord]:
    """Return up to `most` batches, newest first, that are older than the one with the ID `before`.

    `search` is an ID, a subject or a part of a name.
    """
    every = BatchRecord.objects.using(alias)
    records: QuerySet[BatchRecord] = every.order_by("-created_at", "-pk")
    if subject is not None:
        records = records.filter(subject=subject)
    if search:
        # Not icontains: MySQL compares these columns byte for byte.
        named = Q(lower_name__contains=search.lower()) | Q(name__contains=search)
        records = records.alias(lower_name=Lower("name"))
        records = records.filter(named | Q(subject=search) | Q(pk__startswith=_id_in(search)))
    if before:
        time = every.filter(pk=before).values("created_at")
        older = Q(created_at__lt=time) | Q(pk__lt=before)
        return list(records.filter(older, created_at__lte=time)[:most])
    return list(records[:most])
