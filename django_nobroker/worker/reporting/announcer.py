"""Sends the signals about jobs, and Django's `task_finished`, once their end is committed.

It has a thread and a connection of its own, so that no commit waits for a receiver of the signal.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Sequence
from contextvars import copy_context
from datetime import datetime, timedelta
from typing import Any

from ...clock import monotonic
from ...logs import about
from ...middleware import sentry
from ...models import Job
from ...signals import job_enqueued
from ...sql import Move
from ...tasks import SUPPORTED
from ...tasks.signals import is_received, is_written
from ...transitions import moves, settle
from ...transitions.sweep import error_of
from ..context import Context
from ..execution.tasks import Forwarder, NoHandler
from ..held import Held
from ..runtime.link import Link, Unreachable
from ..runtime.sessions import Sessions
from ..runtime.threads import WorkerThread
from . import admin_mail
from .job_signals import Event, events, events_of_expired, is_heard
from .task_signals import FAILED, Senders, log_state, send_signal

if SUPPORTED:
    from ...tasks.framework import task_finished

# A job, what became of it, and the error of its handler. Without a verdict the worker no longer
# held the job: it may have been cancelled.
Finished = tuple[Held, settle.Verdict | None, BaseException | None]
# The moves that end a task, and the level at which Django logs them.
LEVELS = {moves.ACK: logging.INFO, moves.BURY: logging.ERROR}
# With more than this many tasks waiting to be announced nothing is leased: receivers are too slow.
BEHIND = 1000
# Seconds after which a receiver is said to hang: the worker no longer waits for it.
STUCK_AFTER = 30.0
# How often the row of a task is read, if the database does not answer.
TRIES = 5

logger = logging.getLogger("django_nobroker")


def announced_tasks(finished: Sequence[Finished]) -> list[Finished]:
    """Return the tasks that have ended for good, if anybody would receive the signal or log it."""
    if not SUPPORTED:
        # A worker on Django 5.2 ends the expired leases of tasks too.
        return []
    wanted: list[Move | None] = [*LEVELS, None]
    if not is_received(task_finished):
        wanted = [move for move, level in LEVELS.items() if is_written(level)]
    found = []
    for held, outcome, error in finished:
        move = None if outcome is None else outcome.move
        # A task that was forwarded goes on at the other backend.
        is_forwarded = isinstance(held.handler, Forwarder)
        if move in wanted and held.job.task and (move is moves.BURY or not is_forwarded):
            found.append((held, outcome, error))
    return found


def mailed_deaths(finished: Sequence[Finished]) -> list[Finished]:
    """Return the payload jobs that have died, if ADMINS are to be mailed."""
    if not admin_mail.handlers():
        return []
    return [
        (held, outcome, error)
        for held, outcome, error in finished
        if outcome is not None and outcome.move is moves.BURY and not held.job.task
    ]


class Announcer:
    """Takes what became of jobs, and sends the signals that have receivers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._alias = context.alias
        self._link = Link(context.alias, "announcer")
        # In groups: a thread that wakes up for each job takes time from those that run them.
        self._finished: queue.SimpleQueue[list[Finished | Event] | None] = queue.SimpleQueue()
        # How many announcements were put in, and how many made.
        self._put = self._sent = 0
        # Tasks that will not be announced, because a receiver hangs.
        self._dropped = 0
        # Since when no announcement has succeeded. Set when one begins, cleared when it is done.
        self._stuck_since: float | None = None
        # The job that is being announced, since when, and by which signal.
        self._current: tuple[Job, float, str] | None = None
        self._warned_of: Job | None = None
        self._senders = Senders()
        self._thread = WorkerThread("nobroker-announcer", self._run, context.crash)
        # False in a worker without threads, which calls `drain` instead.
        self.threaded = True
        # The settler and the keeper put news in.
        self._lock = threading.Lock()

    def put(self, finished: Sequence[Finished]) -> None:
        """Have it announced what became of jobs, and the end of those that are tasks."""
        news: list[Finished | Event] = []
        if is_heard():
            for held, outcome, error in finished:
                news += events(held.job, outcome, error)
        news += announced_tasks(finished) + mailed_deaths(finished)
        self._put_news(news)

    def put_expired(self, reaped: Sequence[settle.Verdict]) -> None:
        """Have it announced what became of jobs whose worker vanished."""
        news: list[Finished | Event] = list(events_of_expired(reaped)) if is_heard() else []
        finished = [(self._as_held(one.job), one, error_of(one)) for one in reaped]
        news += announced_tasks(finished) + mailed_deaths(finished)
        self._put_news(news)

    def put_enqueued(self, jobs: Sequence[Job]) -> None:
        """Have it announced that this worker enqueued periodic jobs."""
        if job_enqueued.receivers:
            self._put_news([Event(job_enqueued, job, None) for job in jobs if job.created])

    def _as_held(self, job: Job) -> Held:
        """Return a job of a worker that vanished as if this one had held it."""
        options = self._context.queue_options(job.queue)
        return Held(job, NoHandler(job.task, LookupError()), options, monotonic())

    def _put_news(self, news: list[Finished | Event]) -> None:
        if not news:
            return
        with self._lock:
            if self.is_stuck and self._put - self._sent > BEHIND:
                self._dropped += len(news)
                return
            self._put += len(news)
            self._finished.put(news)
            if self.threaded and self._thread.ident is None:
                self._thread.start()

    @property
    def is_behind(self) -> bool:
        """Whether so many tasks wait to be announced that no more should be leased."""
        return self._put - self._sent > BEHIND and not self.is_stuck

    @property
    def is_busy(self) -> bool:
        """Whether the end of the worker should wait for an announcement."""
        return self._thread.is_alive() and not self.is_stuck

    @property
    def is_stuck(self) -> bool:
        """Whether a receiver hangs, or the rows of tasks cannot be read."""
        since = self._stuck_since
        return since is not None and monotonic() - since > STUCK_AFTER

    def warn_if_stuck(self) -> None:
        """Log once for each task that a receiver hangs."""
        current = self._current
        if current is None or current[0] is self._warned_of:
            return
        if monotonic() - current[1] <= STUCK_AFTER:
            return
        self._warned_of = current[0]
        logger.error(
            "A receiver of %s hangs: it has had %s for %g s. The worker goes on. Up to "
            "%s finished tasks wait for that receiver; any more are not announced.",
            current[2],
            current[0],
            STUCK_AFTER,
            BEHIND,
            extra=about(current[0]),
        )

    def stop(self) -> None:
        """Have the thread end when it has announced what is left."""
        if self._thread.ident is not None:
            self._finished.put(None)

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the end; log what is left unannounced."""
        if self._thread.ident is None:
            return
        self._thread.join(timeout)
        self.warn_if_stuck()
        left = self._dropped + (self._put - self._sent if self._thread.is_alive() else 0)
        if left:
            logger.warning(
                "%s finished task(s) were not announced to the receivers of task_finished.", left
            )

    @property
    def has_news(self) -> bool:
        """Whether there is anything for `drain` to do."""
        return not self._finished.empty()

    def drain(self) -> None:
        """Announce all that has been put, on this thread."""
        while self.has_news:
            for finished in self._finished.get() or ():
                self._announce(finished)

    def _run(self) -> None:
        sessions = Sessions()
        try:
            while (group := self._finished.get()) is not None:
                for finished in group:
                    sessions.before_job()
                    copy_context().run(self._announce, finished)
                    sessions.after_job()
        finally:
            sessions.close()

    def _announce(self, finished: Finished | Event) -> None:
        """Send the signal; whatever a receiver raises goes no further."""
        job = finished.job if isinstance(finished, Event) else finished[0].job
        self._sent += 1
        self._stuck_since = self._stuck_since or monotonic()
        is_away = False
        try:
            if isinstance(finished, Event):
                self._send_event(finished)
            elif job.task:
                self._finish(finished)
            else:
                self._mail(job, finished[2])
        except BaseException as problem:
            is_away = isinstance(problem, Unreachable)
            name = type(problem).__name__
            logger.error("The end of %s was not announced: %s", job, name, extra=about(job))
        if not is_away:
            self._stuck_since = None

    def _finish(self, finished: Finished) -> None:
        """Send `task_finished`, or only write what Django's own receiver would log."""
        held, outcome, error = finished
        if error is not None and outcome is not None and outcome.move is moves.BURY:
            sentry.capture(held.job, error)
        if not is_received(task_finished):
            self._log(finished)
        elif (result := self._result(finished)) is not None:
            self._send(held.job, error, result)

    def _send_event(self, event: Event) -> None:
        self._current = event.job, monotonic(), event.name
        try:
            event.send()
        finally:
            self._current = None

    def _mail(self, job: Job, error: BaseException | None) -> None:
        self._current = job, monotonic(), "the mail to ADMINS"
        try:
            admin_mail.send(job, error)
        finally:
            self._current = None

    def _log(self, finished: Finished) -> None:
        held, outcome, error = finished
        # A handler of the log may hang as well: one that sends mail, for instance.
        self._current = held.job, monotonic(), "task_finished"
        if outcome is not None:
            state = "SUCCESSFUL" if outcome.move is moves.ACK else FAILED
            log_state(task_finished, held.job, state, error)
        self._current = None

    def _send(self, job: Job, error: BaseException | None, result: Any) -> None:
        sender = self._senders[result.backend]
        self._current = job, monotonic(), "task_finished"
        try:
            if error is not None:
                # Django's own receiver logs the exception that is being handled.
                raise error
        except BaseException:
            send_signal(task_finished, sender, result)
        else:
            send_signal(task_finished, sender, result)
        finally:
            self._current = None

    def _result(self, finished: Finished) -> Any:
        """Return the result of the task; None if its row is gone, or it has not ended."""
        from ...tasks import results

        held, outcome, _ = finished
        if outcome is not None and outcome.move is moves.ACK and held.task_result is not None:
            results.finish(held.task_result, _finished_at(held), held.result)
            return held.task_result
        for _ in range(TRIES):
            try:
                found = self._link.run(lambda: results.read_many(self._rows(finished)))
                return found[0] if found else None
            except Unreachable:
                time.sleep(self._link.retry_delay)
        raise Unreachable("the row could not be read")

    def _rows(self, finished: Finished) -> list[Job]:
        """Return the row of a job; none if it is gone or has not ended."""
        held, outcome, _ = finished
        rows = Job.objects.using(self._alias).filter(pk=held.job.id)
        return [row for row in rows if outcome or settle.was_cancelled(row, held.job)]


def _finished_at(held: Held) -> datetime:
    """Return when a job was done, by the clock of its database as far as this process knows it."""
    leased_at: datetime = held.job.leased_at
    return leased_at + timedelta(seconds=held.elapsed)
