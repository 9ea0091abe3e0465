"""Runs a worker's recurring maintenance tasks, one after the other, on a thread of their own.

No handler holds it up, except through SQLite's write lock. A slow task delays the other tasks, so
it must keep its statements short, and run them with `self.db.run`. It never delays `renewal`.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial

from django.db import connections

from .. import conf, sql, tasks, transitions
from ..clock import Ahead, Now, monotonic
from ..consuming.housekeeping import CLEANUPS, Cleanup
from ..events import Event
from ..models import GONE_AFTER, HEARTBEAT_EVERY, Schedule, WorkerProcess
from ..sql import formats
from ..tasks.databases import is_same_database, job_databases
from ..tasks.periodic import load_tasks, wanted
from ..transitions import expiry, periodic, settle, termination
from ..transitions.gates import reservations
from ..transitions.operate import CHUNK
from .claimed import ClaimedJob, Lease, Phase
from .context import Context
from .dispatcher import SignalDispatcher
from .renewal import renew, tick_interval, visibility_timeouts
from .runtime.connection import STATEMENT_ERRORS, Unreachable, WorkerConnection
from .runtime.watchdog import waiting

logger = logging.getLogger("django_nobroker")

# Seconds spent trying to remove the worker's row, and between two tries. The first must be less
# than the time for which the watcher waits for this thread.
SIGN_OFF_FOR = 4.0
SIGN_OFF_PAUSE = 0.2

# A maintenance task that takes longer than this many seconds stops, and goes on at the next tick.
BUDGET = 0.5


class Maintenance:
    """Runs the tasks that are due. Failed work is retried."""

    def __init__(self, context: Context, dispatcher: SignalDispatcher) -> None:
        self._context = context
        self._alias = context.alias
        self._stopped = threading.Event()
        # The last value of `PausedQueues.refusal`, so that only changes are logged.
        self._refusal: str | None = None
        self.db = WorkerConnection(context.alias, context.shared)
        self.reap = Reap(context, self.db, dispatcher)
        self.schedules = RunSchedules(context, self.db, dispatcher)
        self.tasks = (
            self.reap,
            KeepKeys(context, self.db),
            Terminate(context, self.db),
            CancelExpired(context, self.db),
            GiveWay(context, self.db),
            Heartbeat(context, self.db),
            *(CleanUp(context, self.db, cleanup) for cleanup in CLEANUPS),
            ChartMinutes(context, self.db),
            DeclareSchedules(context, self.db),
            self.schedules,
            MaintainAdapters(context, self.db),
        )

    def run(self) -> None:
        """Tick until stopped; then flush the chart counts and remove this worker's row."""
        while not self._is_stopped_within(self.tick()):
            pass
        until = monotonic() + SIGN_OFF_FOR
        while not self._try_to_sign_off():
            if monotonic() > until:
                logger.warning("Worker %s could not deregister.", self._context.process.identity)
                break
            time.sleep(SIGN_OFF_PAUSE)
        self.db.close()

    def stop(self) -> None:
        """End after the tick that is under way."""
        self._stopped.set()

    def _is_stopped_within(self, seconds: float) -> bool:
        with waiting():
            return self._stopped.wait(seconds)

    def tick(self) -> float:
        """Run the due tasks; return the seconds until the next tick."""
        pause = tick_interval(self._context)
        try:
            self._attempt(self._check_environment)
            for task in self.tasks:
                self._attempt(task.run_if_due)
            # A periodic job starts when it is due, and not up to a second later.
            pause = min(pause, max(0.0, self.schedules.due_at - monotonic()))
        except Unreachable:
            self.reap.connection_lost()
            # A new connection may work at once.
            pause = min(pause, self.db.retry_delay)
        if not self._context.has_ticked:
            self._context.has_ticked = True
            if self._context.options.burst:
                # The claimer waits for this before it ends.
                self._context.work_event.wake()
        return pause

    def _try_to_sign_off(self) -> bool:
        try:
            return self.db.run(self.sign_off)
        except (Unreachable, *STATEMENT_ERRORS):
            return False

    def _attempt(self, work: Callable[[], None]) -> None:
        """Run one step. Log a database error instead of raising it, so the next step runs."""
        try:
            work()
        except STATEMENT_ERRORS as error:
            logger.error("Queue maintenance failed: %s. Retrying.", type(error).__name__)

    def _check_environment(self) -> None:
        """Check that the database belongs to this ENVIRONMENT; log when that changes."""
        paused = self._context.paused
        if not paused.is_known or formats.own():
            # The claimer reads this too, but not while all slots are busy.
            self.db.run(paused.renew)
        before, self._refusal = self._refusal, paused.refusal
        if self._refusal == before:
            return
        if self._refusal is not None:
            logger.warning("%s", self._refusal)
        else:
            logger.warning(
                "The database %r was adopted. This worker will now run its jobs.", self._alias
            )

    def sign_off(self) -> bool:
        """Release orphaned leases, flush the chart counts, and remove this worker's row.

        Return False if it has to be called again for that.
        """
        identity = self._context.process.identity
        # The claimer's connection may have broken just before the end, after a lease.
        transitions.release_orphans(self._alias, identity, self._context.claimed_jobs.has_lease)
        if not self._context.counters.write(self._alias, identity):
            return False
        WorkerProcess.objects.using(self._alias).filter(pk=identity).delete()
        return True


class MaintenanceTask:
    """Runs every `every` seconds, or once in each poll interval if that is longer."""

    every: float
    # Whether it also runs if the database belongs to another ENVIRONMENT: see `formats`.
    any_environment = False

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        self.context = context
        self.db = db
        self.due_at = 0.0

    @property
    def interval(self) -> float:
        """The seconds between two runs."""
        return max(self.every, self.context.options.poll_interval or 0.0)

    def run_if_due(self) -> None:
        """Run, unless the last run is too recent."""
        if monotonic() >= self.due_at:
            self.due_at = monotonic() + self.interval
            if self.any_environment or self.context.paused.refusal is None:
                self.run()

    def run(self) -> None:
        """Run the task once. Failed work is retried at the next run."""
        raise NotImplementedError


class Reap(MaintenanceTask):
    """Ends the leases of workers that are gone: for their jobs that is a failed attempt.

    During an outage no worker can renew its leases. So an expired lease is ended only after its
    holder had a whole visibility timeout without an outage to renew it: either this worker has
    watched the database for at least that long, or some worker marked the lease as expired at least
    that long ago.

    `transitions.reap` chooses between retry and dead letter. Neither `outcomes` nor the handler's
    policy is consulted: the backoff is the queue's.
    """

    every = 1.0

    def __init__(
        self, context: Context, db: WorkerConnection, dispatcher: SignalDispatcher
    ) -> None:
        super().__init__(context, db)
        self._dispatcher = dispatcher
        # When this worker got its first answer.
        self.first_answer_at: float | None = None
        # When the next query for expired leases should be answered. An answer that comes 40 seconds
        # late shows an outage of 40 seconds: this process or the database stood still.
        self.answer_due_at = math.inf
        # For each visibility timeout, the end of the last outage that lasted at least as long.
        self.outage_ended: dict[float, float] = {}

    def run(self) -> None:
        alias = self.context.alias
        served = self.context.options.served
        found, has_gates = self.db.run(lambda: transitions.expired_and_gates(alias, served.scope))
        expired = [queue for queue in found if served.serves(queue)]
        if has_gates:
            # The claimer doesn't find out while its slots are busy or its queues are empty.
            self.context.admitter.note_gates()
        if expired:
            # After a short outage some may be this worker's own, which it must not end. If the
            # database refuses the renewal, the renewer logs that.
            with suppress(*STATEMENT_ERRORS):
                self.db.run(partial(renew, self.context))
        now = monotonic()
        if self.first_answer_at is None:
            self.first_answer_at = now
        self._note_outage(now - self.answer_due_at)
        self.answer_due_at = now + self.interval
        for queue in expired:
            self._reap_queue(queue, until=now + BUDGET)
            if monotonic() > now + BUDGET:
                break
        while True:
            noted = self.db.run(lambda: transitions.note_expired(alias, expired))
            if noted < transitions.REAP_CHUNK or monotonic() > now + BUDGET:
                break

    def connection_lost(self) -> None:
        """Have the next answer count as the end of an outage longer than any lease."""
        self.answer_due_at = -math.inf

    def _reap_queue(self, queue: str, until: float) -> None:
        timeout = self.context.queue_options(queue).visibility_timeout
        if monotonic() - self.outage_ended.get(timeout, -math.inf) < timeout:
            # The holders have not had the time to renew since the outage.
            return
        reaped = transitions.REAP_CHUNK
        while reaped == transitions.REAP_CHUNK:
            reaped = self._reap_batch(queue, timeout)
            if reaped:
                self.context.poll_now()
            # Checked last, so that one batch is reaped even if the time budget is already spent.
            if monotonic() > until:
                return

    def _reap_batch(self, queue: str, timeout: float) -> int:
        # Taken before the first try: the connection may repeat it after a conflict.
        asked = monotonic()
        try:
            return self.db.run(
                lambda: transitions.reap(
                    self.context.alias,
                    self.context.queue_options,
                    in_touch=self._in_touch(timeout),
                    noted_for=self._noted_for(timeout),
                    queues=[queue],
                    asked=asked,
                    report=self._report,
                )
            )
        except transitions.HeldUp:
            # Renewals may have waited for the same lock: for the holders that is an outage too. A
            # lease renewed in time has over a quarter left (PATIENCE), so a wait of N seconds can
            # only have expired leases with a visibility timeout of up to 4 * N.
            held_up = monotonic() - asked
            self._note_outage(max(timeout, held_up / transitions.PATIENCE))
            return 0

    def _report(self, reaped: Sequence[settle.Outcome]) -> None:
        self._dispatcher.put([Event(outcome.job, outcome) for outcome in reaped])

    def _in_touch(self, timeout: float) -> float:
        """Return the seconds since the first successful query.

        0 if queries are too far apart to detect an outage of `timeout` seconds.
        """
        if self.first_answer_at is None or self.interval > max(timeout, self.every):
            return 0.0
        return monotonic() - self.first_answer_at

    def _noted_for(self, timeout: float) -> float:
        """Return the minimum seconds between marking a lease as expired and reaping it.

        On SQLite one transaction keeps all others from writing, and so from renewing: leases may
        have expired because of it. Marking them needs the same lock, and so shows that it is free.
        """
        has_single_writer = sql.dialect(connections[self.context.alias]).has_single_writer
        return timeout * transitions.PATIENCE if has_single_writer else 0.0

    def _note_outage(self, seconds: float) -> None:
        """Note the end of an outage, for all leases that may have expired in it."""
        now = monotonic()
        timeouts = visibility_timeouts(self.context)
        self.outage_ended |= {timeout: now for timeout in timeouts if timeout <= seconds}


class KeepKeys(MaintenanceTask):
    """Renews the reservations of cancelled jobs that are still running. Others cost no query."""

    @property
    def interval(self) -> float:
        return 0.0

    def run(self) -> None:
        lost = [
            claimed
            for claimed in self.context.claimed_jobs.all()
            if claimed.lease is Lease.LOST and claimed.job.gated
        ]
        for seconds in {claimed.options.visibility_timeout for claimed in lost}:
            jobs = [one.job for one in lost if one.options.visibility_timeout == seconds]
            self.db.run(partial(reservations.renew, self.context.alias, jobs, seconds))


class Terminate(MaintenanceTask):
    """Stops the handlers of jobs that were cancelled with `terminate`. Short jobs cost no query."""

    every = 0.5

    @property
    def interval(self) -> float:
        return self.every

    def run(self) -> None:
        running = [
            claimed
            for claimed in self.context.claimed_jobs.all()
            if claimed.phase is Phase.RUNNING and claimed.elapsed > self.every
        ]
        for start in range(0, len(running), CHUNK):
            batch = running[start : start + CHUNK]
            jobs = [claimed.job for claimed in batch]
            requests = self.db.run(partial(termination.requested, self.context.alias, jobs))
            for claimed in batch:
                if request := requests.get(claimed.key):
                    claimed.terminate(request)


class CleanUp(MaintenanceTask):
    """Deletes one kind of old rows, in batches."""

    def __init__(self, context: Context, db: WorkerConnection, cleanup: Cleanup) -> None:
        super().__init__(context, db)
        self._delete, self.every, self.any_environment = cleanup

    def run(self) -> None:
        until = monotonic() + BUDGET
        while self.db.run(partial(self._delete, self.context.alias)):
            if monotonic() > until:
                # There may be more: go on at the next tick.
                self.due_at = 0.0
                return


class CancelExpired(MaintenanceTask):
    """Cancels expired jobs that no claim reaches, because their queue is paused or behind."""

    every = 10.0

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        super().__init__(context, db)
        # The lanes that the last run had no time for.
        self._lanes: list[sql.Lane] = []

    def run(self) -> None:
        self._lanes = self._lanes or self.db.run(self._read_lanes)
        until = monotonic() + BUDGET
        while self._lanes and monotonic() < until:
            lane = self._lanes.pop()
            if self.db.run(partial(expiry.sweep, self.context.alias, lane)):
                # Sweep this lane again, because more expired jobs may follow.
                self._lanes.insert(0, lane)

    def _read_lanes(self) -> list[sql.Lane]:
        lanes = served_lanes(self.context)
        paused = self.context.paused
        return [lane for lane in lanes if lane.queue in paused or lane.due_in < -self.every]


class GiveWay(MaintenanceTask):
    """Makes a `job.each()` loop free its slot when a more urgent job is waiting.

    That job must have waited for a second, so that an idle worker has had time to take it.
    """

    every = 1.0

    def run(self) -> None:
        options, claimed_jobs = self.context.options, self.context.claimed_jobs
        loops = [one for one in claimed_jobs.all() if one.is_looping and one.phase is Phase.RUNNING]
        may_lease = options.max_jobs is None or self.context.counters.taken < options.max_jobs
        chosen = None
        if loops and may_lease and claimed_jobs.running >= options.concurrency:
            last = max(loops, key=lambda one: self._rank(one.job.queue, one.job.priority))
            if self.db.run(partial(self._is_outranked, last)):
                chosen = last
        for one in loops:
            one.gives_way = one is chosen

    def _is_outranked(self, loop: ClaimedJob) -> bool:
        context = self.context
        context.paused.renew()
        rank = self._rank(loop.job.queue, loop.job.priority)
        for lane in served_lanes(context):
            is_ahead = lane.due_in <= -self.every and self._rank(lane.queue, lane.priority) < rank
            if is_ahead and self._can_run(lane):
                # Otherwise, the claimer may only know of the loop's own lane.
                context.lanes.notify([lane])
                return True
        return False

    def _rank(self, queue: str, priority: int) -> tuple[int, int]:
        """Return a key that sorts the most urgent first."""
        return self.context.options.rank(queue), -priority

    def _can_run(self, lane: sql.Lane) -> bool:
        context = self.context
        if lane.queue in context.paused:
            return False
        task = lane.jobs(context.alias).values_list("task", flat=True).first()
        return tasks.can_run() if task else context.handlers.is_served(lane.queue)


class Heartbeat(MaintenanceTask):
    """Updates this worker's row in the worker list, and counts the other workers."""

    every = HEARTBEAT_EVERY
    any_environment = True

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        super().__init__(context, db)
        self._queues = context.process.queues

    def run(self) -> None:
        self.db.run(self._beat)

    def _beat(self) -> None:
        context, process = self.context, self.context.process
        # A worker that may run nothing serves no queue, and no other takes turns with it.
        process.queues = self._queues if context.paused.refusal is None else ""
        workers = WorkerProcess.objects.using(context.alias)
        values = {
            "heartbeat_at": Now(),
            "quiet_until": Ahead(self.interval + GONE_AFTER)
            if self.interval > self.every
            else None,
            "running": context.claimed_jobs.running,
            "queues": process.queues,
        }
        if not workers.filter(pk=process.pk).update(**values):
            # Another worker has removed the row, or this is the first tick. The new row needs new
            # times, or it would be removed again at once.
            for name, value in values.items():
                setattr(process, name, value)
            process.save(using=context.alias, force_insert=True)
        others = _up(context.alias, process.queues).texts()
        context.peers.update(len(others), sum(one < process.pk for one in others))


@lru_cache
def _up(alias: str, queues: str) -> sql.Precompiled:
    """Return the query for the workers that are up for the same queues."""
    up = WorkerProcess.objects.using(alias).up().filter(queues=queues)
    up = up.exclude(identity__startswith=WorkerProcess.HTTP)
    return sql.Precompiled.of(up.values_list("pk", flat=True))


class ChartMinutes(MaintenanceTask):
    """Writes the per-minute counts for the charts. An idle worker has nothing to write."""

    every = 10.0

    @property
    def interval(self) -> float:
        return self.every

    def run(self) -> None:
        context = self.context
        self.db.run(lambda: context.counters.write(context.alias, context.process.identity))


class MaintainAdapters(MaintenanceTask):
    """Runs the maintenance of other frameworks, such as the election of Celery's scheduler."""

    every = 1.0

    def run(self) -> None:
        for task in self.context.adapter_tasks:
            self.db.run(task)


class DeclareSchedules(MaintenanceTask):
    """Applies the PERIODIC setting, and records that a worker with it is still running."""

    every = 10.0

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        super().__init__(context, db)
        self.is_in_force: bool | None = None
        if not any(is_same_database(context.alias, alias) for alias in job_databases()):
            if conf.current().periodic:
                logger.warning(
                    "This worker does not apply PERIODIC, because neither NOBROKER nor TASKS "
                    "stores jobs in the database %r.",
                    context.alias,
                )
            self.due_at = math.inf
            return
        # Read here, on the main thread, because it imports the tasks.
        self.wanted = wanted(context.alias)
        for problem in self.wanted.problems:
            logger.error("%s Other periodic jobs are not affected.", problem)

    @property
    def interval(self) -> float:
        # Once there are schedules, ignore a long poll interval: this worker's record of the
        # PERIODIC setting expires after a minute.
        is_unused = self.is_in_force is None and not self.wanted.schedules
        return super().interval if is_unused else self.every

    def run(self) -> None:
        alias = self.context.alias
        if not self.wanted.schedules and not self.db.run(lambda: periodic.has_settings(alias)):
            # Keep checking: a later release may add schedules and then be rolled back.
            return
        was_in_force = self.is_in_force
        self.is_in_force = self.db.run(
            lambda: periodic.declare(
                alias, self.wanted, every=self.every, refresh=was_in_force is None
            )
        )
        if not self.is_in_force and was_in_force is not False:
            logger.warning(
                "This worker's PERIODIC was replaced by other settings. It will apply again %d s "
                "after the last worker with those settings has stopped.",
                periodic.REPLACED_FOR,
            )


class RunSchedules(MaintenanceTask):
    """Enqueues periodic jobs when they are due.

    It sleeps until the next scheduled time, and polls every 10 seconds for changed schedules.
    """

    every = 10.0

    def __init__(
        self, context: Context, db: WorkerConnection, dispatcher: SignalDispatcher
    ) -> None:
        super().__init__(context, db)
        self._dispatcher = dispatcher
        # Schedules that this process cannot read, with their revisions: they are tried again once
        # they are changed. Another process may read them.
        self.refused: dict[str, int] = {}
        # The last error logged for each schedule. The revision cannot prevent repeats, because it
        # changes whenever another worker takes a slot.
        self._problems: dict[str, str] = {}

    def run(self) -> None:
        alias, until = self.context.alias, monotonic() + BUDGET
        if self.refused:
            self.refused = self.db.run(lambda: periodic.unchanged(alias, self.refused))
        while monotonic() < until:
            wait = self.db.run(lambda: periodic.seconds_to_next(alias, self.refused))
            if wait is None:
                return
            if wait > 0:
                self.due_at = min(self.due_at, monotonic() + wait)
                return
            due = self.db.run(lambda: periodic.due_schedules(alias, self.refused))
            if not due:
                # Others have locked them, and may roll back.
                self.due_at = monotonic() + BUDGET
                return
            load_tasks(due)
            self._take(due)
        # There may be more: go on at the next tick.
        self.due_at = 0.0

    def _take(self, schedules: list[Schedule]) -> None:
        """Enqueue the jobs of some schedules together or, if that fails, those of each half."""
        try:
            if jobs := self.db.run(lambda: periodic.take_slots(schedules)):
                self.context.poll_now()
                self._dispatcher.put_enqueued(jobs)
            for schedule in schedules:
                self._problems.pop(schedule.name, None)
        except Unreachable:
            raise
        except Exception as error:
            if len(schedules) == 1:
                self._refuse(schedules[0], error)
                return
            middle = len(schedules) // 2
            self._take(schedules[:middle])
            self._take(schedules[middle:])

    def _refuse(self, schedule: Schedule, error: Exception) -> None:
        self.refused[schedule.name] = schedule.revision
        # A driver's error text may show the whole row.
        said = "check its database row" if isinstance(error, STATEMENT_ERRORS) else error
        problem = f"{type(error).__name__}: {said}"
        if self._problems.get(schedule.name) == problem:
            return
        self._problems[schedule.name] = problem
        logger.error(
            "The periodic job %s cannot be enqueued by this worker: %s. Correct it, or install "
            "what is missing and restart the worker. Other periodic jobs are not affected.",
            schedule.name,
            problem,
        )


def served_lanes(context: Context) -> list[sql.Lane]:
    """Return the lanes that have jobs, of the queues that a worker serves, paused ones too."""
    connection, served = connections[context.alias], context.options.served
    lanes = sql.dialect(connection).lanes(connection, served.scope)
    return [lane for lane in lanes if served.serves(lane.queue)]
