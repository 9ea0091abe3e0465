"""Decides what becomes of each job whose attempt has ended, and writes that in batches.

What ends during one commit goes into the next. A job stays claimed until its outcome is written, or
the database says that it belongs to somebody else. An outcome is written once, however often the
connection breaks. Expired leases do not pass through here: see `transitions.reap`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import queue
import random
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from django.db import Error, InterfaceError, OperationalError, connections
from django.db.models import F

from .. import compat, sql
from ..clock import monotonic
from ..events import Event
from ..exceptions import Interrupted, StepError
from ..models import Job, Ticket
from ..outcomes import Reject, Retry, Skip, Snooze, Suspend
from ..output.logs import about
from ..output.texts import without_message_secrets
from ..policies import wait_after
from ..sql.shared import parts
from ..tasks import FRAMEWORK
from ..transitions import announce, moves, settle
from ..transitions.gates import reservations
from ..values.arguments import seconds_of
from ..values.failures import Failure, drop_tracebacks
from .claimed import AttemptResult, ClaimedJob, Fault, Lease
from .context import Context
from .dispatcher import SignalDispatcher
from .runtime.connection import Unreachable, WorkerConnection
from .runtime.watchdog import waiting

logger = logging.getLogger("django_nobroker")

# A commit has at most this many jobs, and bytes of results and errors.
MAX_JOBS = 1000
MAX_BYTES = 8 * 1024 * 1024
# While other jobs run, wait REST × the duration of the last commit, at most PAUSE seconds, to batch
# outcomes. A commit for each short job would cost a busy machine more than the job itself.
REST = 5
PAUSE = 0.03
# Seconds until the first poll of the outbox while outcomes wait. Doubled each time, because each
# poll takes the GIL from a handler.
STEP = 0.003
# Seconds until jobs whose rows were locked are tried again.
LOCKED_PAUSE = 0.2
# Seconds for which a worker waits for a locked row: longer than most transactions of
# a web request or a script.
STUCK_AFTER = 30.0
# After these moves a job is due at once, so other workers are notified of it.
DUE_AT_ONCE = (moves.RELEASE, moves.INTERRUPT)
BACK_TO_READY = (*DUE_AT_ONCE, moves.RETRY, moves.SNOOZE, moves.POSTPONE)
# One line of the log names at most this many jobs.
MAX_NAMED = 20

# If the database refuses an outcome 5 times in a row, and accepts other writes in between, the
# outcome is at fault and not the connection.
REFUSALS = 5
# Some databases need one more statement to skip locked rows. There they are skipped only for this
# many seconds after a locked row was met.
SKIP_FOR = 10.0

# After a conflict a job is snoozed for a random CONFLICT_PAUSE seconds, which costs no attempt,
# until it has CONFLICTS snoozes. Snoozes that its handler asked for count too.
CONFLICTS = 50
CONFLICT_PAUSE = (0.05, 0.5)
# The pause if the database had no connection left for the handler.
CROWDED_PAUSE = (1.0, 5.0)
# A job whose task is unknown is postponed by a quarter of the time that it has been unknown, kept
# within UNKNOWN_PAUSE seconds before jitter.
UNKNOWN_PART = 0.25
UNKNOWN_PAUSE = (2.0, 60.0)
# How often a shutdown may interrupt a job before that counts as a failed attempt. A long job
# survives several deploys, but one that hangs is not retried forever.
INTERRUPTIONS = 9


class Completer:
    """Settles the jobs put into its outbox, until it is stopped and the outbox is empty."""

    def __init__(self, context: Context, dispatcher: SignalDispatcher) -> None:
        self._context = context
        self._alias = context.alias
        self._claimed_jobs = context.claimed_jobs
        self._dispatcher = dispatcher
        self._prefetch = context.claimed_jobs.prefetch
        self._outbox: queue.SimpleQueue[AttemptResult | None] = queue.SimpleQueue()
        self._abandoned = threading.Event()
        self._writer = CompletionWriter(context.alias, self._abandoned)
        self._restore_logging = compat.logging_restorer(logger.name, FRAMEWORK)
        self._stopping = False
        # Jobs whose rows another transaction has locked, and when they are tried again.
        self._locked: list[Completion] = []
        self._retry_at = 0.0
        self._next_commit_at = 0.0

    def put(self, ended: AttemptResult) -> None:
        """Settle a job as it ended. From any thread."""
        self._learn(ended)
        self._outbox.put(ended)

    def stop(self) -> None:
        """End when the outbox is empty and no row is locked."""
        self._outbox.put(None)

    def abandon(self) -> None:
        """Stop immediately. Unsettled jobs remain in the claimed jobs."""
        self._abandoned.set()
        self._outbox.put(None)

    def run(self) -> None:
        """Settle one group after the other."""
        # Commits overlap with claims if the listener leaves a connection to spare.
        dialect = sql.dialect(connections[self._alias])
        has_listener = dialect.has_notifications or dialect.has_data_version
        shares = has_listener and self._context.options.concurrency == 1
        db = WorkerConnection(self._alias, self._context.shared if shares else None)
        self._writer.skips_locked = True
        while not self._abandoned.is_set() and (self._locked or not self._stopping):
            if group := self._group():
                began = monotonic()
                self._settle(group, db)
                # Don't keep the results and errors in memory while waiting for the next group.
                group.clear()
                ended = monotonic()
                self._next_commit_at = ended + min(REST * (ended - began), PAUSE)
            if self._locked and monotonic() >= self._retry_at:
                locked, self._locked = self._locked, []
                self._write(locked, db)
        db.close()

    def _group(self) -> list[AttemptResult]:
        """Wait for a job that has ended; return it with those that end soon after.

        Empty when it is time to try locked rows again, or to stop.
        """
        timeout = max(0.0, self._retry_at - monotonic()) if self._locked else None
        group: list[AttemptResult] = []
        with waiting():
            self._take_more(group, timeout)
        if group and group[0].claimed.job.gated and not self._may_wait():
            # The next job may be blocked until this one is saved.
            return group
        pause = STEP
        while not self._stopping and 0 < len(group) < MAX_JOBS:
            # At least once, so that the claimer can lease the next job before this one is saved.
            time.sleep(pause)
            pause = max(0.0, min(2 * pause, self._next_commit_at - monotonic()))
            self._take_more(group)
            if not self._may_wait():
                break
        return group

    def _may_wait(self) -> bool:
        """Return whether outcomes may wait for more: other jobs run, and no slot depends on it."""
        return (
            monotonic() < self._next_commit_at
            and self._claimed_jobs.unfinished > 0
            and not self._claimed_jobs.needs_settling
        )

    def _take_more(self, group: list[AttemptResult], timeout: float | None = 0.0) -> None:
        """Add the jobs in the outbox. Wait up to `timeout` seconds if the group is empty."""
        with contextlib.suppress(queue.Empty):
            while len(group) < MAX_JOBS:
                ended = self._outbox.get(block=not group, timeout=timeout)
                if ended is None:
                    self._stopping = True
                    break
                group.append(ended)

    def settle_group(self, group: Sequence[AttemptResult], db: WorkerConnection) -> None:
        """Settle jobs on the calling thread, which waits for locked rows."""
        for ended in group:
            self._learn(ended)
        self._settle(group, db)

    def _learn(self, ended: AttemptResult) -> None:
        """Tell the prefetch how long the job ran, without waiting until it is settled."""
        claimed, _, seconds = ended
        if seconds is not None and claimed.fault is not Fault.UNKNOWN_TASK:
            self._prefetch.ran(seconds)

    def _settle(self, group: Sequence[AttemptResult], db: WorkerConnection) -> None:
        """Decide what becomes of each job, and write it."""
        # A handler may have disabled logging for the whole process, as Alembic does.
        self._restore_logging()
        interrupted = [
            claimed.job
            for claimed, error, _ in group
            if error is not None and is_interruption(error)
        ]
        before: dict[int, int] = {}
        if interrupted:
            # If the query fails, each job counts as interrupted for the first time, which is
            # harmless.
            with contextlib.suppress(Unreachable):
                before = db.run(lambda: settle.interruptions(self._alias, interrupted))
        self._write([self._decide(ended, before) for ended in group], db)

    def _write(self, completions: Sequence[Completion], db: WorkerConnection) -> None:
        """Write outcomes in commits of a bounded size, failed attempts last.

        The table of attempts may be locked, which must not delay the jobs that succeeded.
        """
        others: list[Completion] = []
        failed: list[Completion] = []
        for one in completions:
            (failed if one.outcome.has_attempt else others).append(one)
        for group in (others, failed):
            for batch in parts(group, [one.size for one in group], MAX_BYTES, MAX_JOBS):
                self._write_batch(batch, db)

    def _write_batch(self, batch: Sequence[Completion], db: WorkerConnection) -> None:
        """Write outcomes; remove the jobs from the claimed jobs, count and report them."""
        # Atomic handlers have written their own.
        if any(one.status is not WriteStatus.SETTLED for one in batch):
            self._writer.write(batch, db)
        settled = [one for one in batch if one.status is WriteStatus.SETTLED]
        # Usually empty. A status is still OPEN only if `abandon` was called.
        others = [one for one in batch if one.status is not WriteStatus.SETTLED]
        if locked := [one for one in others if one.status is WriteStatus.LOCKED]:
            self._locked += locked
            self._retry_at = monotonic() + LOCKED_PAUSE
            self._give_up_locked(locked)
        lost = [one for one in others if one.status is WriteStatus.LOST]
        refused = [one for one in others if one.status is WriteStatus.REFUSED]
        for one in refused:
            self._claimed_jobs.leave_to_expire(one.claimed)
            drop_tracebacks(one.error)
        if gated := [one.claimed.job for one in lost if one.claimed.job.gated]:
            # If this fails, the reservations expire.
            with contextlib.suppress(Unreachable):
                db.run(lambda: reservations.end(self._alias, gated))
        # Before they are removed: the worker may end as soon as it holds no job.
        self._dispatcher.put([one.event() for one in (*settled, *lost)])
        successors = [job for one in settled for job in one.successors]
        self._dispatcher.put_enqueued(successors)
        self._context.admitter.note_settled([*(one.claimed.job for one in settled), *gated])
        self._claimed_jobs.remove([one.claimed for one in (*settled, *lost, *refused)])
        made = {one.outcome.move for one in settled}
        if successors or not made.isdisjoint(BACK_TO_READY):
            self._context.poll_now()
        if not made.isdisjoint(DUE_AT_ONCE):
            self._notify_released(settled, db)

    def _give_up_locked(self, locked: Sequence[Completion]) -> None:
        """Set aside and log jobs whose rows stay locked. Their writes are still retried."""
        now, stuck = monotonic(), []
        for one in locked:
            one.locked_since = min(one.locked_since, now)
            if now - one.locked_since >= STUCK_AFTER and self._claimed_jobs.set_aside(one.claimed):
                stuck.append(one.claimed)
        if stuck:
            logger.warning(
                "Cannot save the outcome of %s job(s): another transaction has locked their rows "
                "for %g s. Find and end the idle transaction. If the worker stops first, these "
                "jobs will run again when their leases expire: %s",
                len(stuck),
                STUCK_AFTER,
                named(stuck),
            )

    def _notify_released(self, settled: Sequence[Completion], db: WorkerConnection) -> None:
        """Notify other workers of jobs that this one released."""
        queues = {one.claimed.job.queue for one in settled if one.outcome.move in DUE_AT_ONCE}
        with contextlib.suppress(Unreachable):
            db.run(lambda: announce(connections[self._alias], queues))

    def _decide(self, ended: AttemptResult, interruptions: dict[int, int]) -> Completion:
        """Decide what becomes of a job."""
        claimed, error, seconds = ended
        if seconds is None:
            return Completion(claimed, settle.released(claimed.job), None, 0.0)
        try:
            outcome = outcome_of(claimed, error, interruptions.get(claimed.job.id, 0))
        except BaseException as problem:
            # An exception class of the user's own may raise when it is inspected.
            delay = wait_after(claimed.options.backoff, claimed.job.attempts)
            outcome = settle.nacked(claimed.job, Failure.of(problem), delay)
        # For an atomic handler its own transaction has written the outcome.
        status = WriteStatus.SETTLED if claimed.lease is Lease.SETTLED else WriteStatus.OPEN
        completion = Completion(claimed, outcome, error, seconds, status)
        if claimed.job.follow_up and outcome.move in (moves.ACK, moves.BURY):
            outcome.follow_up = completion.follow_up
        return completion


def named(claimed: Sequence[ClaimedJob]) -> str:
    """Return the end of a sentence that names jobs, the first ones if there are many."""
    names = ", ".join(str(one.job) for one in claimed[:MAX_NAMED])
    return names + (" …" if len(claimed) > MAX_NAMED else ".")


class WriteStatus(Enum):
    """The status of a completion's write."""

    # Still to be written. If the worker ends first, it never is.
    OPEN = auto()
    # Another transaction has locked the row. The completer tries again.
    LOCKED = auto()
    SETTLED = auto()
    # The job was no longer held by this worker, so nothing was written.
    LOST = auto()
    # The database refuses the outcome. The lease is left to expire, as a failed attempt.
    REFUSED = auto()


# Not frozen: the writer updates it.
@dataclass(slots=True)
class Completion:
    """A job whose handler has ended, and what becomes of it."""

    claimed: ClaimedJob
    outcome: settle.Outcome
    error: BaseException | None
    # How long the handler ran.
    seconds: float
    status: WriteStatus = WriteStatus.OPEN
    # Whether the connection broke during the write: then it may have been committed all the same.
    in_doubt: bool = False
    # When the row was first found locked, by the monotonic clock.
    locked_since: float = math.inf
    # The jobs that were written with the outcome.
    successors: Sequence[Job] = ()

    def follow_up(self) -> None:
        """Write the jobs that continue this one."""
        if write := self.claimed.job.follow_up:
            self.successors = write()

    def event(self) -> Event:
        """Return what to report once the job is settled or lost."""
        claimed, is_lost = self.claimed, self.status is WriteStatus.LOST
        facts = is_lost, claimed.is_forwarded, claimed.task_result
        return Event(claimed.job, self.outcome, self.error, self.seconds, *facts)

    @property
    def size(self) -> int:
        """The bytes that it takes in a statement, roughly."""
        result, failure = self.claimed.result, self.outcome.failure
        size = len(result) if result else 0
        return size + len(failure.message) + len(failure.traceback) if failure else size


class CompletionWriter:
    """Writes completions, retrying through outages until it is abandoned."""

    def __init__(self, alias: str, abandoned: threading.Event) -> None:
        self._alias = alias
        self._abandoned = abandoned
        # Whether to leave out locked rows, which the caller then tries again.
        self.skips_locked = False
        self._skip_until = 0.0

    def write(self, group: Sequence[Completion], db: WorkerConnection) -> None:
        """Write a group in one transaction, or one by one if it is refused; set each status."""
        error = self._write_or_refuse(group, db)
        if error is None:
            return
        if len(group) > 1:
            for one in group:
                self.write([one], db)
            return
        [one] = group
        # Not the text of the error, in which some databases show the whole row.
        name, job = type(error).__name__, one.claimed.job
        logger.error(
            "%s cannot be settled, because the database rejected its outcome: %s",
            job,
            name,
            extra=about(job),
        )
        one.outcome = _refused(one, Failure.of(f"its outcome could not be stored: {name}"))
        one.successors = ()
        error = self._write_or_refuse(group, db)
        if error is not None:
            one.status = WriteStatus.REFUSED
            name = type(error).__name__
            logger.error("%s stays leased until its lease expires: %s", job, name, extra=about(job))

    def _write_or_refuse(
        self, group: Sequence[Completion], db: WorkerConnection
    ) -> BaseException | None:
        """Try until the group is written; return the error if the database refuses it."""
        refusals = 0
        while not self._abandoned.is_set():
            try:
                db.run(lambda: self._write_once(group))
                break
            except Unreachable as error:
                for one in group:
                    one.in_doubt = True
                # An outage is not the fault of an outcome, however long it lasts.
                is_outage = self._is_full(error) or not self._is_writable(db)
                refusals = 0 if is_outage else refusals + 1
                if refusals == REFUSALS:
                    return error.__cause__ or error
                self._abandoned.wait(db.retry_delay)
            except Exception as error:
                # The connection works: the database refuses one of the outcomes.
                return error
        return None

    def _write_once(self, group: Sequence[Completion]) -> None:
        """Write what an earlier try has not written; find out why if a row did not change."""
        pending = [one for one in group if one.status in (WriteStatus.OPEN, WriteStatus.LOCKED)]
        ours = [one for one in pending if one.claimed.lease is not Lease.LOST]
        changed, has_skipped = self._apply([one.outcome for one in ours])
        for one in ours:
            if one.outcome.job.id in changed:
                one.status = WriteStatus.SETTLED
        unchanged = [one for one in pending if one.status is not WriteStatus.SETTLED]
        if not unchanged:
            return
        locked = self._locked(unchanged) if has_skipped else set()
        for one in unchanged:
            one.status = (
                WriteStatus.LOCKED if one.claimed.key in locked else self._resolve_unchanged(one)
            )

    def _apply(self, outcomes: Sequence[settle.Outcome]) -> tuple[set[int], bool]:
        """Return the ids of the jobs that were changed, and whether locked rows were left out."""
        if not outcomes:
            return set(), False
        dialect = sql.dialect(connections[self._alias])
        is_free = dialect.skips_locked_freely
        if self.skips_locked and (is_free or monotonic() < self._skip_until):
            return settle.apply(self._alias, outcomes, skip_locked=True), True
        try:
            return settle.apply(self._alias, outcomes), False
        except Error as error:
            if dialect.is_conflict(error):
                # The connection retries, skipping locked rows.
                self._skip_until = monotonic() + SKIP_FOR
            raise

    def _locked(self, unchanged: Sequence[Completion]) -> set[tuple[int, int]]:
        """Return the keys of the jobs that this worker still holds: their rows are locked."""
        ours = [one.claimed for one in unchanged if one.claimed.lease is not Lease.LOST]
        ids = settle.still_held(self._alias, [claimed.job for claimed in ours])
        if ids:
            self._skip_until = monotonic() + SKIP_FOR
        return {claimed.key for claimed in ours if claimed.job.id in ids}

    def _resolve_unchanged(self, one: Completion) -> WriteStatus:
        """Return what became of a job whose row did not change: its lease is over, or it is locked.

        A success still counts if nothing but leases and expiries has happened to the job since.
        """
        if (outcome := self._written_before(one)) is not None:
            if outcome is not one.outcome:
                # The handler settled the job itself: what it raised afterwards does not count.
                drop_tracebacks(one.error)
                one.outcome, one.error = outcome, None
            return WriteStatus.SETTLED
        if one.outcome.move is moves.ACK:
            if settle.ack_late(self._alias, one.outcome, skip_locked=self.skips_locked):
                return WriteStatus.SETTLED
            # Not written, perhaps because the row is locked: then it is tried again.
            if self.skips_locked and settle.only_expired(self._alias, one.claimed.job) is not None:
                return WriteStatus.LOCKED
        return WriteStatus.LOST

    def _written_before(self, one: Completion) -> settle.Outcome | None:
        """Return the outcome already written, by the handler or by an unanswered commit, if any."""
        job = one.claimed.job
        is_broken = one.in_doubt or isinstance(one.error, InterfaceError | OperationalError)
        # Check whether the handler settled the job itself. With KEEP_DONE 0, a missing row counts
        # as done only after a connection error.
        forget = is_broken and one.claimed.options.keep_done == 0
        asked = [job.manual_outcome or settle.acked(job, one.claimed.result, forget=forget)]
        if one.in_doubt:
            asked.append(one.outcome)
        found = (outcome for outcome in asked if settle.was_applied(self._alias, outcome))
        return next(found, None)

    def _is_full(self, error: Unreachable) -> bool:
        cause = error.__cause__
        return isinstance(cause, Error) and sql.dialect(connections[self._alias]).is_full(cause)

    def _is_writable(self, db: WorkerConnection) -> bool:
        """Return whether the database accepts writes, by attempting a no-op write.

        A database that is read-only for a while, or locked, still answers queries.
        """
        nothing = Job.objects.using(self._alias).filter(pk=0)
        return db.accepts_writes(lambda: nothing.update(fence=F("fence")))


def _refused(one: Completion, failure: Failure) -> settle.Outcome:
    """Return what becomes of a job whose outcome the database refuses: a failed attempt."""
    claimed = one.claimed
    if one.outcome.follow_up or (one.outcome.move is moves.ACK and claimed.result is not None):
        # Don't retry: the handler would leave the same values, which the database refuses.
        return settle.rejected(claimed.job, failure)
    return settle.nacked(
        claimed.job, failure, wait_after(claimed.options.backoff, claimed.job.attempts)
    )


def outcome_of(
    claimed: ClaimedJob, error: BaseException | None, interruptions: int = 0
) -> settle.Outcome:
    """Return the transition for a handler that returned (None) or raised.

    `interruptions` is how often the job was interrupted before.
    """
    job = claimed.job
    if error is None or claimed.lease is Lease.SETTLED:
        return settle.acked(
            job,
            claimed.result,
            forget=claimed.options.keep_done == 0,
            metadata_text=claimed.metadata_text,
        )
    if is_interruption(error):
        return _interrupted(claimed, error, interruptions)
    if isinstance(error, Suspend):
        has_rate = any(one.kind == Ticket.Kind.RATE for one in job.slot_tickets or ())
        if has_rate and not error.seconds:
            return settle.suspended(job)
        return settle.snoozed(job, error.seconds, error.message)
    if isinstance(error, Skip):
        return settle.Outcome(job, moves.EXPIRE if error.expired else moves.CANCEL)
    if isinstance(error, Snooze):
        seconds = seconds_of(error.seconds, "Snooze", at_least=0.0)
        return settle.snoozed(job, seconds, pause=error.pause)
    return _failed(claimed, error)


def _failed(claimed: ClaimedJob, error: BaseException) -> settle.Outcome:
    job, policy = claimed.job, claimed.handler.policy
    failure = without_message_secrets(job, Failure.of(error))
    if claimed.fault is Fault.UNKNOWN_TASK:
        return _unknown(claimed, failure)
    is_dead = isinstance(error, policy.dead_on)
    if (pause := _excused(claimed, error)) and job.snoozes < CONFLICTS and not is_dead:
        return settle.snoozed(job, random.uniform(*pause))
    if claimed.fault is Fault.PERMANENT or isinstance(error, StepError):
        return settle.rejected(job, failure)
    if isinstance(error, Reject) or not (isinstance(error, Retry) or policy.retries(error)):
        return settle.rejected(job, failure)
    if isinstance(error, Retry):
        return settle.nacked(job, failure, seconds_of(error.delay, "Retry(delay=...)"))
    backoff = policy.backoff or claimed.options.backoff
    return settle.nacked(job, failure, wait_after(backoff, job.attempts))


def _excused(claimed: ClaimedJob, error: BaseException) -> tuple[float, float] | None:
    """Return the range of seconds to snooze if this error costs no attempt, else None."""
    # The handler may have begun, and a job with max_attempts=1 must not run twice.
    if claimed.job.max_attempts > 1 and sql.is_crowded(error):
        return CROWDED_PAUSE
    return CONFLICT_PAUSE if claimed.fault is Fault.CONFLICT else None


def is_interruption(error: BaseException | None) -> bool:
    """Return whether a handler was cut off because its worker ends."""
    # Check the type, because a custom exception may raise when __class__ is accessed.
    return issubclass(type(error), Interrupted)


def _interrupted(claimed: ClaimedJob, error: BaseException, before: int) -> settle.Outcome:
    job = claimed.job
    failure = Failure.of(error)
    if job.max_attempts == 1:
        # It must not begin a second time.
        return settle.rejected(job, failure)
    if before < INTERRUPTIONS:
        return settle.interrupted(job, failure)
    backoff = claimed.handler.policy.backoff or claimed.options.backoff
    return settle.nacked(job, failure, wait_after(backoff, job.attempts))


def _unknown(claimed: ClaimedJob, failure: Failure) -> settle.Outcome:
    """Return what becomes of a job whose task is not known here: another release may have it."""
    job, grace = claimed.job, claimed.options.unknown_grace
    age = 0.0
    if job.unknown_since is not None and job.leased_at is not None:
        age = (job.leased_at - job.unknown_since).total_seconds()
    if age >= grace:
        return settle.rejected(job, failure)
    least, most = UNKNOWN_PAUSE
    pause = min(max(age * UNKNOWN_PART, least), most)
    # Add jitter to spread the retries, but don't wait long past the grace period.
    return settle.postponed(job, failure, min(pause * random.uniform(0.5, 1.0), grace - age))
