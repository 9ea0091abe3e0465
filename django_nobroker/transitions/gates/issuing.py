"""The tickets of new jobs. Only plain reads and INSERTs, so an enqueue never waits for a lock."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from ... import conf, sql
from ...clock import Ahead, Now
from ...exceptions import QueueError
from ...gates import Gates
from ...models import Batch, Job, State, Ticket
from ...values.arguments import seconds_of
from .events import blocked_delay, blocked_time
from .keys import Keys

Kind = Ticket.Kind
CHUNK_SIZE = 500
# With a shorter KEEP_DONE, a job can succeed and be deleted before any round has seen it.
SHORT_RETENTION = 60.0


class Issuer:
    """Validates the gates of one enqueue when it is created, and later writes their tickets."""

    def __init__(self, alias: str, gates: Gates, new: sql.NewJobs, texts: Sequence[str]) -> None:
        self.alias = alias
        self.gates = gates
        self.new = new
        self.queue = new.columns["queue"]
        self.tickets = Ticket.objects.using(alias)
        self.keyed = keyed_tickets(gates, new, texts)
        waits = {Kind.AFTER: gates.after, Kind.AFTER_ENDED: gates.after_ended}
        self.batches = [
            (kind, self._checked_batch(item))
            for kind, items in waits.items()
            for item in items
            if isinstance(item, Batch)
        ]
        self.parents = {
            kind: self._find_parents(jobs)
            for kind, items in waits.items()
            if (jobs := [item for item in items if not isinstance(item, Batch)])
        }
        if gates.batch is not None:
            self._check_open(self._checked_batch(gates.batch))
            parents = {pk for found in self.parents.values() for pk, _ in found}
            self._check_cycle(gates.batch, parents)

    def rows(self) -> sql.NewJobs:
        """Return the jobs to insert: parked, unless they are only members of a batch."""
        new = self.new.with_columns(gated=True)
        if not (self.keyed or self.parents or self.batches):
            return new
        if new.run_after is not None:
            return replace(new, run_after=blocked_time(new.run_after))
        debounce = self.gates.unique and self.gates.unique.debounce
        return replace(new, delay=blocked_delay(seconds_of(debounce or max(new.delay, 0), "delay")))

    def issue(self, jobs: Sequence[Job]) -> None:
        """Insert the tickets, in the transaction that has inserted the jobs."""
        tickets = self._tickets(jobs) if jobs[0].created else self._tickets_for_existing(jobs[0])
        while chunk := list(islice(tickets, CHUNK_SIZE)):
            self.tickets.bulk_create(chunk)
        for _, batch in self.batches:
            batch.close()

    def _tickets(self, jobs: Sequence[Job]) -> Iterator[Ticket]:
        waits = [(kind, f"{kind}:{jobs[0].id}") for kind in self.parents]
        for kind, gate in waits:
            for parent, assume_done in self.parents[kind]:
                yield _member(parent, gate, assume_done, check_at=Now())
        waits += [(kind, batch.gate) for kind, batch in self.batches]
        waits.sort(key=lambda wait: Ticket.STAGES.index(wait[0]))
        # One check per gate is enough, unless each job needs a timer.
        needs_timer = _is_delayed(self.new) or "expires_at" in self.new.columns
        checked = set()
        for index, job in enumerate(jobs):
            if self.gates.batch is not None:
                yield _member(job.id, self.gates.batch.gate, _is_short_lived(self.queue))
            stages = [{"kind": kind, "gate": gate} for kind, gate in waits]
            stages += [{**values, "gate": names[index]} for values, names in self.keyed]
            for position, values in enumerate(stages):
                ticket = Ticket(job=job.id, state=Ticket.State.IDLE, **values)
                if position == 0:
                    ticket.state = Ticket.State.WAITING
                    ticket.check_at = Now() if needs_timer or ticket.gate not in checked else None
                    checked.add(ticket.gate)
                yield ticket

    def _tickets_for_existing(self, job: Job) -> Iterator[Ticket]:
        """A job found by its job_id keeps its gates, but the batch has to wait for it."""
        if (batch := self.gates.batch) is None:
            return
        if job.pk is None:
            raise self._error(
                f"another transaction has just used the job_id {job.job_id!r}, and that job isn't "
                "visible here, so it cannot join the batch. Retry the transaction"
            )
        if not batch.tickets.filter(state__in=Ticket.MEMBER_STATES, job=job.pk).exists():
            self._check_cycle(batch, {job.pk})
            [(_, assume_done)] = self._find_parents([job])
            yield _member(job.pk, batch.gate, assume_done, check_at=Now())

    def _find_parents(self, items: Sequence[Any]) -> list[tuple[int, bool]]:
        """Return the id of each parent, and whether it counts as done if it disappears."""
        parents = [self._identify(item) for item in items]
        jobs = Job.objects.using(self.alias).values_list("pk", "state", "queue")
        found: dict[int, bool] = {}
        for start in range(0, len(parents), CHUNK_SIZE):
            ids = [pk for pk, _ in parents[start : start + CHUNK_SIZE]]
            found |= {
                pk: state == State.DONE or _is_short_lived(queue)
                for pk, state, queue in jobs.filter(pk__in=ids)
            }
        for pk, queue in parents:
            if pk not in found and not (queue and _is_short_lived(queue)):
                raise self._error(
                    f"it depends on job {pk}, which doesn't exist. That job may have been rolled "
                    "back, discarded or pruned"
                )
        return [(pk, found.get(pk, True)) for pk, _ in parents]

    def _identify(self, parent: Any) -> tuple[int, str | None]:
        """Return the id of a parent, and its queue if that is known."""
        if isinstance(parent, Job):
            pk, queue, alias = parent.pk, parent.queue, parent._state.db
        elif hasattr(parent, "task") and hasattr(parent, "enqueued_at"):
            pk, queue = parent.id, parent.task.queue_name
            alias = getattr(parent.task.get_backend(), "database", None)
        elif type(parent) is int:
            pk, queue, alias = parent, None, self.alias
        else:
            raise self._error(
                f"'after' accepts jobs, job IDs, task results and batches, not {parent!r:.80}"
            )
        if alias != self.alias or not str(pk).isdecimal() or int(pk) >= 2**63:
            raise self._error(
                f"it depends on {pk!r}, which is not a job in database {self.alias!r}"
            )
        return int(pk), queue

    def _checked_batch(self, batch: Any) -> Batch:
        if not isinstance(batch, Batch):
            raise self._error(f"batch must be a Batch, not {batch!r:.80}")
        if batch.alias != self.alias:
            raise self._error(f"its batch is in another database. Use Batch(using={self.alias!r})")
        if not batch.created and not batch.tickets.exists():
            raise self._error(f"batch {batch.id} doesn't exist. It may have been rolled back")
        return batch

    def _check_open(self, batch: Batch) -> None:
        if batch.is_open:
            return
        running = Job.objects.using(self.alias).filter(state=State.LEASED).values("pk")
        # In any state: a requeued member can start before a round has updated its ticket.
        if not batch.tickets.filter(state__in=Ticket.MEMBER_STATES, job__in=running).exists():
            raise self._error(
                f"batch {batch.id} is closed. Add members inside its `with` block, or from a "
                "running member with batch=job.batch"
            )

    def _check_cycle(self, batch: Batch, parents: set[int]) -> None:
        """Refuse a member that waits for its own batch, directly or through other jobs."""
        awaited = {other.gate for _, other in self.batches}
        gates, seen = {batch.gate}, set()
        while gates and (awaited or parents):
            seen |= gates
            dependants = self.tickets.filter(
                gate__in=gates, state__in=[Ticket.State.IDLE, Ticket.State.WAITING]
            ).values_list("job", flat=True)
            if gates & awaited or parents.intersection(dependants):
                raise self._error(f"it would wait for its own batch {batch.id} and never run")
            members = self.tickets.filter(job__in=dependants, kind=Kind.MEMBER)
            gates = set(members.values_list("gate", flat=True)) - seen

    def _error(self, problem: str) -> QueueError:
        return QueueError(f"The job was not enqueued in queue {self.queue}: {problem}.")


def keyed_tickets(
    gates: Gates, new: sql.NewJobs, texts: Sequence[str]
) -> list[tuple[dict[str, Any], list[str]]]:
    """Return, for each option with a key, the columns of its tickets and each job's gate.

    Sends no query. Raises QueueError if the options don't fit the jobs.
    """
    keys = Keys(new.columns)
    found = []

    def add(kind: str, key: str | None, **values: Any) -> None:
        found.append(({"kind": kind, **values}, [keys.gate(kind, key, text) for text in texts]))

    unique, limit, rate = gates.unique, gates.limit, gates.rate
    if _is_delayed(new) and (gates.ordered or (unique and unique.debounce)):
        option = "ordered" if gates.ordered else "debounce"
        raise QueueError(f"{option} cannot be combined with delay or run_after ({keys.default}).")
    if unique:
        mode = Ticket.Mode.DEBOUNCE if unique.debounce else unique.until
        deadline = Ahead(seconds_of(unique.at_most, "at_most")) if unique.at_most else None
        add(Kind.UNIQUE, unique.key, mode=mode, deadline=deadline)
    if gates.ordered:
        add(Kind.ORDERED, gates.ordered)
    if limit:
        add(Kind.LIMIT, limit.key, slots=limit.count)
    if rate:
        add(Kind.RATE, rate.key, slots=rate.count, period=seconds_of(rate.per, "per"))
    return found


def _member(job: int, gate: str, assume_done: bool, **values: Any) -> Ticket:
    mode = Ticket.Mode.ASSUME_DONE if assume_done else ""
    state = Ticket.State.PENDING
    return Ticket(job=job, gate=gate, kind=Kind.MEMBER, state=state, mode=mode, **values)


def _is_delayed(new: sql.NewJobs) -> bool:
    return new.delay > 0 or new.run_after is not None


def _is_short_lived(queue: str) -> bool:
    keep_done = conf.current().options(queue).keep_done
    return keep_done is not None and keep_done < SHORT_RETENTION
