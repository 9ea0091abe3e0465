"""Settles jobs: decides what becomes of each whose handler has ended, and has it written.

What ends during one commit goes into the next. A job leaves the holdings only when its outcome is
written, or when the database says that it belongs to somebody else.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Sequence

from django.db import connections

from .. import compat
from ..backoff import wait_after
from ..clock import monotonic
from ..sql.bulk import parts
from ..tasks import FRAMEWORK
from ..transitions import announce, moves, settle
from ..values.failures import Failure
from .announcer import Announcer
from .context import Context
from .held import Ended, Fault, Held, Lease
from .runtime.link import Link, Unreachable
from .runtime.standstill import waiting
from .settlements import Settlement, SettlementWriter, Status
from .verdicts import is_interruption, verdict

logger = logging.getLogger("django_nobroker")

# A commit has at most this many jobs, and bytes of results and errors.
MAX_JOBS = 1000
MAX_BYTES = 8 * 1024 * 1024
# While other jobs run, wait REST × the duration of the last commit, at most PAUSE seconds, to batch
# outcomes. A commit for each short job would cost a busy machine more than the job itself.
REST = 5
PAUSE = 0.03
# Seconds between two polls of the outbox while outcomes wait.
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


class Settler:
    """Settles the jobs put into its outbox, until it is stopped and the outbox is empty."""

    def __init__(self, context: Context, announcer: Announcer) -> None:
        self._context = context
        self._alias = context.alias
        self._holdings = context.holdings
        self._announcer = announcer
        self._pace = context.speedups.pace
        self._outbox: queue.SimpleQueue[Ended | None] = queue.SimpleQueue()
        self._abandoned = threading.Event()
        self._writer = SettlementWriter(context.alias, self._abandoned)
        self._restore_logging = compat.logging_restorer(logger.name, FRAMEWORK)
        self._stopping = False
        # Jobs whose rows another transaction has locked, and when they are tried again.
        self._locked: list[Settlement] = []
        self._retry_at = 0.0
        self._next_commit_at = 0.0

    def put(self, ended: Ended) -> None:
        """Settle a job as it ended. From any thread."""
        self._learn(ended)
        self._outbox.put(ended)

    def stop(self) -> None:
        """End when the outbox is empty and no row is locked."""
        self._outbox.put(None)

    def abandon(self) -> None:
        """Stop immediately. Unsettled jobs remain in the holdings."""
        self._abandoned.set()
        self._outbox.put(None)

    def run(self) -> None:
        """Settle one group after the other."""
        link = Link(self._alias, "settler")
        self._writer.skips_locked = True
        while not self._abandoned.is_set() and (self._locked or not self._stopping):
            if group := self._group():
                began = monotonic()
                self._settle(group, link)
                ended = monotonic()
                self._next_commit_at = ended + min(REST * (ended - began), PAUSE)
            if self._locked and monotonic() >= self._retry_at:
                locked, self._locked = self._locked, []
                self._write(locked, link)
        link.close()

    def _group(self) -> list[Ended]:
        """Wait for a job that has ended; return it with those that end soon after.

        Empty when it is time to try locked rows again, or to stop.
        """
        timeout = max(0.0, self._retry_at - monotonic()) if self._locked else None
        group: list[Ended] = []
        with waiting():
            self._take_more(group, timeout)
        while not self._stopping and 0 < len(group) < MAX_JOBS:
            # At least once, so that the claimer can lease the next job before this one is saved.
            time.sleep(STEP)
            self._take_more(group)
            if not self._may_wait():
                break
        return group

    def _may_wait(self) -> bool:
        """Return whether outcomes may wait for more: other jobs run, and no slot depends on it."""
        return (
            monotonic() < self._next_commit_at
            and self._holdings.unfinished > 0
            and not self._holdings.needs_settling
        )

    def _take_more(self, group: list[Ended], timeout: float | None = 0.0) -> None:
        """Add the jobs in the outbox. Wait up to `timeout` seconds if the group is empty."""
        with contextlib.suppress(queue.Empty):
            while len(group) < MAX_JOBS:
                ended = self._outbox.get(block=not group, timeout=timeout)
                if ended is None:
                    self._stopping = True
                    break
                group.append(ended)

    def settle_group(self, group: Sequence[Ended], link: Link) -> None:
        """Settle jobs on the calling thread, which waits for locked rows."""
        for ended in group:
            self._learn(ended)
        self._settle(group, link)

    def _learn(self, ended: Ended) -> None:
        """Tell the prefetch how long the job ran, without waiting for its settlement."""
        held, _, seconds = ended
        if seconds is not None and held.fault is not Fault.UNKNOWN_TASK:
            self._pace.ran(seconds)

    def _settle(self, group: Sequence[Ended], link: Link) -> None:
        """Decide what becomes of each job, and write it."""
        # A handler may have disabled logging for the whole process, as Alembic does.
        self._restore_logging()
        interrupted = [
            held.job for held, error, _ in group if error is not None and is_interruption(error)
        ]
        before: dict[int, int] = {}
        if interrupted:
            # Without an answer each counts as interrupted for the first time, which does no harm.
            with contextlib.suppress(Unreachable):
                before = link.run(lambda: settle.interruptions(self._alias, interrupted))
        self._write([self._decide(ended, before) for ended in group], link)

    def _write(self, settlements: Sequence[Settlement], link: Link) -> None:
        """Write outcomes in commits of a bounded size, failed attempts last.

        The table of attempts may be locked, which must not delay the jobs that succeeded.
        """
        others: list[Settlement] = []
        failed: list[Settlement] = []
        for one in settlements:
            (failed if one.verdict.has_attempt else others).append(one)
        for group in (others, failed):
            for batch in parts(group, [one.size for one in group], MAX_BYTES, MAX_JOBS):
                self._write_batch(batch, link)

    def _write_batch(self, batch: Sequence[Settlement], link: Link) -> None:
        """Write outcomes; remove the jobs from the holdings, count and announce them."""
        self._writer.write(batch, link)
        settled = [one for one in batch if one.status is Status.SETTLED]
        # Usually empty. A status is still OPEN only if `abandon` was called.
        others = [one for one in batch if one.status is not Status.SETTLED]
        if locked := [one for one in others if one.status is Status.LOCKED]:
            self._locked += locked
            self._retry_at = monotonic() + LOCKED_PAUSE
            self._give_up_locked(locked)
        lost = [one for one in others if one.status is Status.LOST]
        refused = [one for one in others if one.status is Status.REFUSED]
        for one in refused:
            self._holdings.leave_to_expire(one.held)
        # Before they are removed: the worker may end as soon as it holds no job.
        self._announcer.put([one.event() for one in (*settled, *lost)])
        self._context.admitter.note_settled([one.held.job for one in settled])
        self._holdings.remove([one.held for one in (*settled, *lost, *refused)])
        made = {one.verdict.move for one in settled}
        if not made.isdisjoint(BACK_TO_READY):
            self._context.poll_now()
        if not made.isdisjoint(DUE_AT_ONCE):
            self._notify_released(settled, link)

    def _give_up_locked(self, locked: Sequence[Settlement]) -> None:
        """Set aside and log jobs whose rows stay locked. Their writes are still retried."""
        now, stuck = monotonic(), []
        for one in locked:
            one.locked_since = min(one.locked_since, now)
            if now - one.locked_since >= STUCK_AFTER and self._holdings.set_aside(one.held):
                stuck.append(one.held)
        if stuck:
            logger.warning(
                "Cannot save the outcome of %s job(s): another transaction has locked their rows "
                "for %g s. Find and end the idle transaction. If the worker stops first, these "
                "jobs will run again when their leases expire: %s",
                len(stuck),
                STUCK_AFTER,
                named(stuck),
            )

    def _notify_released(self, settled: Sequence[Settlement], link: Link) -> None:
        """Notify other workers of jobs that this one released."""
        queues = {one.held.job.queue for one in settled if one.verdict.move in DUE_AT_ONCE}
        with contextlib.suppress(Unreachable):
            link.run(lambda: announce(connections[self._alias], queues))

    def _decide(self, ended: Ended, interruptions: dict[int, int]) -> Settlement:
        """Decide what becomes of a job."""
        held, error, seconds = ended
        if seconds is None:
            return Settlement(held, settle.released(held.job), None, 0.0)
        try:
            outcome = verdict(held, error, interruptions.get(held.job.id, 0))
        except BaseException as problem:
            # An exception class of the user's own may raise when it is inspected.
            delay = wait_after(held.options.backoff, held.job.attempts)
            outcome = settle.nacked(held.job, Failure.of(problem), delay)
        # For an atomic handler its own transaction has written the outcome.
        status = Status.SETTLED if held.lease is Lease.SETTLED else Status.OPEN
        return Settlement(held, outcome, error, seconds, status)


def named(held: Sequence[Held]) -> str:
    """Return the end of a sentence that names jobs, the first ones if there are many."""
    names = ", ".join(str(one.job) for one in held[:MAX_NAMED])
    return names + (" …" if len(held) > MAX_NAMED else ".")
