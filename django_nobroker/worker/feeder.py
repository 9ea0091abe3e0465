"""The worker's main loop: lease jobs, pass them to the runners, wait and repeat."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from django.db import connections

from .. import sql
from .claimer import Claimer
from .context import Context
from .execution.runner import Runner
from .execution.tasks import Tasks
from .held import Held
from .runtime.link import STATEMENT_ERRORS, Link, Unreachable
from .runtime.standstill import waiting
from .speedups.listener import BaseListener
from .stop_conditions import StopConditions

logger = logging.getLogger("django_nobroker")

# Seconds between two polls of an idle worker, alone and beside others, unless --poll-interval is
# given. The second pair is for workers that something wakes when there are new jobs.
POLL_INTERVALS = 0.1, 0.4
NOTIFIED_INTERVALS = 0.4, 0.8
# Seconds until the first poll after there was work; doubled with each poll that finds nothing.
FIRST_INTERVAL = 0.005
# Seconds to wait after a failed poll.
REFUSED_PAUSE = 1.0


class Feeder:
    """Polls for work on a thread of its own.

    Not on the main thread: a driver that blocks on the network would delay signal handlers.
    """

    def __init__(
        self,
        context: Context,
        claimer: Claimer,
        runner: Runner,
        listener: BaseListener,
    ) -> None:
        self._context = context
        self._claimer = claimer
        self._runner = runner
        self._listener = listener
        self._stop_conditions = StopConditions(context.options, claimer)
        self._tasks = Tasks()
        self._interval = self._poll_interval

    def run(self) -> None:
        """Poll until the worker is to stop."""
        link = Link(self._context.alias, "claimer")
        while not self._context.is_stopping:
            self._poll(link)
        link.close()

    def stop_if_due(self, busy: bool) -> None:
        """Stop the worker if it has reached one of its limits."""
        if self._context.options.burst and not self._context.has_run_chores:
            # The keeper may be about to enqueue periodic jobs. Until then only the limits of time
            # and memory count.
            busy = True
        reason = self._stop_conditions.reached(busy=busy, leased=self._context.ledger.taken)
        if reason is not None and not self._context.is_stopping:
            logger.info("Worker stopping: %s.", reason)
            self._context.stop()

    def seconds_to_next_poll(self) -> float:
        """Return the seconds until the next poll: the poll interval, or until a job is due."""
        next_due = self._context.lanes.next_due()
        interval = min(self._interval, self._context.admitter.seconds_to_next())
        # Soon after there was work there may be more, without a notice of it.
        self._interval = min(2 * self._interval, self._longest_interval())
        return interval if next_due is None else min(interval, next_due)

    def _poll(self, link: Link) -> None:
        """Lease jobs and give them to the runners; then wait, unless there may be more."""
        try:
            claimed = link.run(self._claimer.claim)
            self._hand_out(claimed)
            has_new_handler = self._context.handlers.import_missing()
            busy = bool(claimed) or has_new_handler or len(self._context.holdings) > 0
            link.run(lambda: self.stop_if_due(busy))
        except Unreachable:
            self._claimer.connection_lost()
            # These were leased before the connection broke.
            self._hand_out(self._context.holdings.take_new())
            # Check only the time and memory limits, which need no database.
            self.stop_if_due(busy=True)
            self._context.work_event.wait(link.retry_delay)
            return
        except STATEMENT_ERRORS as error:
            logger.error("Polling for jobs failed: %s. Retrying.", type(error).__name__)
            self._hand_out(self._context.holdings.take_new())
            self.stop_if_due(busy=True)
            time.sleep(REFUSED_PAUSE)
            return
        if claimed or self._claimer.has_more_to_scan:
            self._interval = min(FIRST_INTERVAL, self._poll_interval)
        if has_new_handler:
            self._context.lanes.retry_empty()
        elif not claimed and not self._context.is_stopping:
            seconds = self.seconds_to_next_poll()
            with waiting():
                self._context.work_event.wait(seconds)
            self._context.lanes.expire_after_wait()

    def _hand_out(self, claimed: Sequence[Held]) -> None:
        """Pass jobs to the runners, unless stopping. Unstarted jobs are released."""
        for held in claimed:
            if self._context.is_stopping:
                return
            self._tasks.assign(held)
            self._runner.submit(held)
        if claimed:
            # Release the GIL, so that a runner starts immediately.
            time.sleep(0)

    def _longest_interval(self) -> float:
        dialect = sql.dialect(connections[self._context.alias])
        if dialect.active_interval is None or not self._context.holdings.is_recently_active:
            return self._poll_interval
        return min(dialect.active_interval, self._poll_interval)

    @property
    def _poll_interval(self) -> float:
        if self._context.options.poll_interval is not None:
            return self._context.options.poll_interval
        intervals = NOTIFIED_INTERVALS if self._listener.is_listening else POLL_INTERVALS
        return intervals[self._context.speedups.peers.has_others]
