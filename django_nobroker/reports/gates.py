"""What blocked jobs wait for, who holds a key, and which gates need attention."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from datetime import datetime

from django.db.models import Count, Exists, OuterRef, Subquery
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..clock import Ahead, Now
from ..models import GONE_AFTER, Job, State, Ticket, WorkerProcess
from . import figures
from .figures import Moment

Kind = Ticket.Kind
# The keys are the prefixes of gate names.
LABELS = {
    "batch": gettext_lazy("Batch"),
    "limit": gettext_lazy("Limit"),
    "rate": gettext_lazy("Rate limit"),
    "ordered": gettext_lazy("Ordering key"),
    "unique": gettext_lazy("Unique key"),
    "after": gettext_lazy("Dependencies"),
    "after_ended": gettext_lazy("Dependencies (any outcome)"),
}
# The tickets that keep a gate closed, the most serious first.
CLOSING = (Ticket.State.DEAD, Ticket.State.HOLDING, Ticket.State.PENDING)
# A sentence names up to this many jobs, and a query reads up to this many tickets.
MOST_NAMED = 5
MOST_CHECKED = 500


@dataclass
class Gate:
    """A gate, with the number of its tickets in each state."""

    name: str
    counts: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.prefix, _colon, self.key = self.name.partition(":")
        self.label = LABELS.get(self.prefix, self.prefix)
        self.has_members = self.prefix in ("batch", *Ticket.DEPENDENT)
        # For URLs: a key may contain anything, such as "../".
        self.slug = self.name.encode().hex()

    @property
    def members(self) -> int:
        """The number of its members."""
        return sum(self.counts[state] for state in Ticket.MEMBER_STATES)

    @property
    def summary(self) -> str:
        """The progress of its members, or how many of its slots are taken."""
        if self.has_members:
            done, total = figures.number(self.counts["done"]), figures.number(self.members)
            parts = [_("%(done)s of %(total)s done") % {"done": done, "total": total}]
        else:
            parts = [_("%s in use") % figures.number(self.counts["holding"] + self.counts["dead"])]
        for state, text in (("dead", _("%s dead")), ("cancelled", _("%s cancelled"))):
            if self.counts[state]:
                parts.append(text % figures.number(self.counts[state]))
        return ", ".join(parts)


def counted(alias: str, names: Collection[str]) -> dict[str, Gate]:
    """Return the gates with these names."""
    gates = {name: Gate(name) for name in names}
    tickets = Ticket.objects.using(alias).filter(gate__in=names)
    for name, state, count in tickets.values_list("gate", "state").annotate(Count("pk")):
        gates[name].counts[state] = count
    return gates


def in_use(alias: str, prefix: str, search: str, most: int) -> list[str]:
    """Return the names of the first `most` gates of one kind that are held or waited for."""
    # A range, which every database looks up in the index. ";" follows ":".
    tickets = Ticket.objects.using(alias).filter(gate__gte=f"{prefix}:", gate__lt=f"{prefix};")
    tickets = tickets.filter(state__in=[*CLOSING, Ticket.State.WAITING], gate__contains=search)
    return list(tickets.order_by("gate").values_list("gate", flat=True).distinct()[:most])


def jobs_at(alias: str, name: str, states: Collection[str], most: int) -> Iterator[tuple[int, str]]:
    """Yield the id and the ticket's state of up to `most` jobs, one state after the other."""
    tickets = Ticket.objects.using(alias).filter(gate=name, job__isnull=False).order_by("job")
    for state in states:
        rows = list(tickets.filter(state=state).values_list("job", "state")[:most])
        yield from rows
        most -= len(rows)


def tickets_of(job: Job) -> list[Ticket]:
    """Return the tickets of a job's gates, in the order in which it passes them."""
    if not job.gated:
        return []
    if (prefetched := vars(job).get("prefetched_tickets")) is not None:
        return list(prefetched)
    tickets = Ticket.objects.using(job._state.db).filter(job=job.pk).exclude(kind=Kind.EVENT)
    return list(tickets.defer("result").order_by("pk")[:MOST_CHECKED])


def rule(ticket: Ticket) -> str:
    """Return the key of a ticket, with its limit or rate."""
    values = {"key": ticket.key, "count": ticket.slots, "period": figures.duration(ticket.period)}
    if ticket.kind == Kind.RATE:
        return _("%(key)s (%(count)s per %(period)s)") % values
    return _("%(key)s (%(count)s at a time)") % values if ticket.kind == Kind.LIMIT else ticket.key


def why_blocked(job: Job, now: datetime) -> str:
    """Return what a blocked job waits for; "" if that is only its due time."""
    alias = job._state.db or ""
    ticket = next((one for one in tickets_of(job) if one.state == Ticket.State.WAITING), None)
    if ticket is not None:
        if holders := dict(jobs_at(alias, ticket.gate, _closing(ticket), MOST_NAMED + 1)):
            return _behind(ticket, holders)
        reserved = Ticket.objects.using(alias).filter(
            gate=ticket.gate, state=Ticket.State.HOLDING, check_at__gt=now
        )
        if slot := reserved.order_by("check_at").first():
            values = {"key": rule(ticket), "when": Moment(slot.check_at, now).away}
            return _("Waiting for %(key)s. The next slot is free %(when)s.") % values
    return "" if job.due_at > now else _("Waiting for a worker to admit it.")


def _closing(ticket: Ticket) -> list[str]:
    dead, holding, pending = CLOSING
    states = {
        Kind.AFTER: [dead, pending],
        Kind.AFTER_ENDED: [pending],
        Kind.ORDERED: [dead, holding],
    }
    return [*states.get(ticket.kind, [holding])]


def _behind(ticket: Ticket, holders: dict[int, str]) -> str:
    first, state = next(iter(holders.items()))
    if state == Ticket.State.DEAD:
        if ticket.kind == Kind.ORDERED:
            return _("Waiting behind job %s, which is dead. Retry or discard that job.") % first
        return _("Waiting for job %s, which is dead. Retry that job to continue.") % first
    names = [_("job %s") % pk for pk in holders]
    jobs = ", ".join([*names[:MOST_NAMED], "…"] if len(names) > MOST_NAMED else names)
    if ticket.kind in Ticket.DEPENDENT:
        return _("Waiting for %s to finish.") % jobs
    return _("Waiting for %(key)s, held by %(jobs)s.") % {"key": rule(ticket), "jobs": jobs}


def dead_blockers(alias: str, most: int = 100, *, gate: str = "") -> list[int]:
    """Return the ids of up to `most` dead jobs that other jobs wait for, at any or one gate."""
    tickets = Ticket.objects.using(alias)
    waiters = tickets.filter(gate=OuterRef("gate"), state=Ticket.State.WAITING)
    dead = tickets.filter(Exists(waiters.exclude(kind=Kind.AFTER_ENDED)), state=Ticket.State.DEAD)
    if gate:
        dead = dead.filter(gate=gate)
    return sorted(set(dead.values_list("job", flat=True)[:most]))


def is_admission_overdue(alias: str, grace: float = 0.0) -> bool:
    """Return whether gates have changed and nobody runs the rounds that would act on it."""
    tickets, jobs = Ticket.objects.using(alias), Job.objects.using(alias)
    running = jobs.filter(state=State.LEASED)
    over_http = running.filter(leased_by__startswith=WorkerProcess.HTTP)
    if over_http.filter(lease_expires_at__gt=Now()).exists():
        # An HTTP worker runs rounds only when it claims, which it does again after this job.
        return False
    is_working = WorkerProcess.objects.using(alias).up().exists() or running.exists()
    if is_working:
        grace = max(grace, 2 * GONE_AFTER)
    if tickets.filter(check_at__lte=Ahead(-grace)).exists():
        return True
    # Workers that know nothing of gates finish jobs without leaving an event.
    ended = Subquery(jobs.filter(pk=OuterRef("job")).values("finished_at"))
    holders = tickets.filter(state__in=[Ticket.State.HOLDING, Ticket.State.PENDING])
    rows = holders.values_list(ended, Now())[:MOST_CHECKED]
    return any(time and (now - time).total_seconds() >= grace for time, now in rows)
