"""Runs the project's own beat scheduler in one process at a time, under a database lease.

The jobs of a tick and the times of its runs are written in one transaction that also renews the
lease. So a process that has lost the lease publishes nothing, and its successor repeats no slot.
Another thread renews the lease during a tick, until the scheduler makes no more progress.
"""

from __future__ import annotations

import heapq
import json
import logging
import shelve
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from hashlib import sha256
from itertools import islice
from types import SimpleNamespace
from typing import Any

from celery import Celery, signals
from celery.beat import PersistentScheduler, Scheduler, Service, event_t
from celery.utils.imports import load_extension_class_names, symbol_by_name
from celery.utils.time import maybe_make_aware
from django.db import Error, connections, transaction
from django.utils.translation import gettext as _

from .. import conf, logs, sql
from ..clock import Ahead, Now, monotonic
from ..reports.presence import Presence
from ..sql import formats
from ..values.failures import Failure
from ..worker import new_identity
from . import outbox
from .app import get_app
from .records import DAY, Kind, Records

logger = logging.getLogger("django_nobroker")

# A dead holder is replaced within VISIBILITY_TIMEOUT, or this many seconds if that is longer.
SHORTEST_TAKEOVER = 10.0
# A scheduler hangs if it neither returns nor publishes for this many seconds, or for its lease.
SHORTEST_HANG = 60.0
# Each scheduler that hangs keeps a thread and a connection. After N, a process starts no other.
MOST_HUNG = 3
# Seconds for which an entry's failure fails the health check, unless the entry runs before.
KEEP_FAILURE = 600.0
# Seconds until an entry is asked again whether it is due, if that raised an exception.
ASK_AGAIN = 5.0
# The longest sleep, in seconds.
POLL = 1.0
# A yearly schedule must still find its last run.
KEEP_LAST_RUN = 800 * DAY

_leases, _last_runs, _errors = map(Records, (Kind.LEASE, Kind.LAST_RUN, Kind.BEAT_ERROR))


class _LeaseLost(BaseException):
    """Ends a tick. Not an Exception, which the scheduler would catch."""


def lease_seconds() -> float:
    """Return how long the lease lasts without a renewal."""
    # A successor needs up to one POLL to notice that the lease is free, and then has to start.
    return max(conf.current().defaults.visibility_timeout, SHORTEST_TAKEOVER) - 2 * POLL


def hang_seconds() -> float:
    """Return after how long without progress a scheduler is replaced."""
    return max(SHORTEST_HANG, lease_seconds())


def scheduler_class(name: Any) -> Any:
    """Return the class that a value of `beat_scheduler` names."""
    return symbol_by_name(name, aliases=dict(load_extension_class_names("celery.beat_schedulers")))


def is_running() -> bool:
    """Return whether any process holds the lease."""
    return _leases.live.exists()


def forget_lease() -> None:
    """Delete an expired lease, once no scheduler is needed any more."""
    if (expired := _leases.rows.filter(expires_at__lte=Now())).exists():
        expired.delete()


def note_runs(times: dict[str, datetime], *, has_run: bool = True) -> None:
    """Record when entries last ran or, without `has_run`, when they were first seen."""
    _last_runs.put(_run_values(times, has_run), KEEP_LAST_RUN)
    if has_run:
        _errors.rows.filter(name__in=[*map(_digest, times)]).delete()


def _run_values(times: dict[str, datetime], has_run: bool) -> dict[str, Any]:
    return {_digest(name): [name, at.isoformat(), has_run] for name, at in times.items()}


def note_failures(names: Iterable[str], seconds: float = KEEP_FAILURE) -> None:
    """Fail the health check for some seconds, or until these entries run."""
    _errors.put({_digest(name): name for name in names}, seconds)


def log_failure(name: str, error: Exception) -> None:
    """Log that an entry cannot be published."""
    message = "Celery's schedule %r cannot be published. Other schedules keep running."
    logger.error(message, name, exc_info=error)


def _digest(name: str) -> str:
    # An entry's name may be longer than the column.
    return sha256(str(name).encode()).hexdigest()


def problems(*, is_expected: bool) -> list[str]:
    """Return what the health check reports. `is_expected`: even if no scheduler has run yet."""
    errors = _errors.read()
    if error := errors.pop("", None):
        return [_("Celery's scheduler failed: %s. See the workers' log.") % error]
    if names := sorted(map(repr, errors.values())):
        listed = ", ".join(names[:5]) + ", …" * (len(names) > 5)
        return [_("Celery's scheduler cannot publish %s. See the workers' log.") % listed]
    presence, queue = Presence(sql.database(None)), get_app().conf.task_default_queue
    if not _leases.rows.exists():
        # A worker that is up may only have older settings.
        is_missing = is_expected and not presence.identities
    else:
        grace = min(max(presence.grace(queue), lease_seconds()), KEEP_LAST_RUN)
        is_missing = _leases.rows.filter(expires_at__lt=Ahead(-grace)).exists()
    if is_missing:
        return [_("No worker runs Celery's scheduler. Start one, or check the workers' log.")]
    return []


class Beat:
    """One process's claim on the lease, and its scheduler while it holds the lease."""

    def __init__(self, app: Celery, name: Any, max_interval: float | None = None) -> None:
        self.app, self._name, self._max_interval = app, name, max_interval
        # When the scheduler last made progress.
        self.active_at = self._renewed_at = 0.0
        # The value of the lease's row; empty unless this process holds the lease.
        self._holder = ""
        self._scheduler: Any = None
        self._next_tick = self._next_try = 0.0
        self._last_error = ""
        # The class of the error that was last logged for each failing entry.
        self._logged: dict[str, str] = {}
        # What the current tick has published and reserved, and the entries that have failed.
        self._messages: list[outbox.Message] = []
        self._runs: dict[str, datetime] = {}
        self._failed: set[str] = set()
        # Whether a transaction of the scheduler's thread has locked the lease's row.
        self._is_writing = False

    @property
    def is_held(self) -> bool:
        """Whether this process held the lease at its last renewal."""
        return bool(self._holder)

    def acquire(self) -> bool:
        """Take the lease if it is free."""
        if monotonic() < self._next_try or is_running() or formats.guard(sql.database(None)):
            return False
        holder, seconds = new_identity(), lease_seconds()
        expired = _leases.rows.filter(expires_at__lte=Now())
        # A holder that releases the lease sets its value to null.
        former = json.loads(expired.values_list("value", flat=True).first() or "null")
        taken = expired.update(value=json.dumps(holder), expires_at=Ahead(seconds))
        if taken or _leases.add("", holder, seconds):
            self._holder = json.dumps(holder)
            self.active_at = self._renewed_at = monotonic()
            if former:
                logger.warning("Celery's scheduler in process %s has died or hangs.", former)
            logger.info("This process runs Celery's scheduler.")
        return self.is_held

    def keep_lease(self) -> None:
        """Renew the lease if that is due. Any thread may call this."""
        is_due = monotonic() - self._renewed_at > lease_seconds() / 4
        if is_due and self.is_held and not self._is_writing:
            try:
                self._renew()
            except _LeaseLost:
                # The scheduler's thread will find that out for itself.
                self._next_tick = 0.0

    def release(self) -> None:
        """Hand over the lease, or else let it expire. Any thread may call this."""
        holder, self._holder = self._holder, ""
        if holder and not self._is_writing:
            with suppress(Error):
                _leases.rows.filter(value=holder).update(value="null", expires_at=Now())

    def tick(self) -> float:
        """Publish what is due; return the seconds until the next call."""
        self.active_at = monotonic()
        try:
            if monotonic() >= self._next_tick:
                self._next_tick = monotonic() + (self._publish_due() or 0)
            return min(max(self._next_tick - monotonic(), 0), POLL)
        except _LeaseLost:
            logger.warning("This process has lost the lease on Celery's scheduler.")
        except (Exception, SystemExit) as error:
            connections.close_all()
            # Give the other processes the first try.
            self._next_try = monotonic() + lease_seconds() / 3
            self.report(Failure.of(error).error_class, lease_seconds(), error)
        self.close(save=False)
        return POLL

    def close(self, *, save: bool = True) -> None:
        """Close the scheduler, and hand over the lease. Call it on the scheduler's thread."""
        scheduler, self._scheduler = self._scheduler, None
        if scheduler:
            # Its state must neither include unwritten runs nor replace that of a successor.
            _close(scheduler, save=save and self.is_held and not self._runs)
        self._messages, self._runs, self._failed, self._next_tick = [], {}, set(), 0.0
        self.release()

    def report(self, problem: str, seconds: float, error: BaseException | None = None) -> None:
        """Log a failure, and fail the health check for some seconds."""
        # An ERROR may be mailed, so a repetition is only a warning.
        level = logging.WARNING if problem == self._last_error else logging.ERROR
        self._last_error = problem
        message = "Celery's scheduler failed: %s. It loses its lease; jobs keep running."
        logger.log(level, message, problem, exc_info=error)
        with suppress(Error):
            _errors.put({"": problem}, seconds)

    def _renew(self) -> None:
        if not _leases.rows.filter(value=self._holder).update(expires_at=Ahead(lease_seconds())):
            raise _LeaseLost
        self._renewed_at = monotonic()

    def _hold(self, message: outbox.Message) -> None:
        self._messages.append(message)
        # One tick may publish a task for each of thousands of tenants.
        self.active_at = monotonic()

    def _publish_due(self) -> Any:
        # RedBeat saves a run before it publishes, so tick only if the jobs can be written.
        try:
            self._renew()
        except Error:
            # An outage is not the scheduler's failure.
            connections.close_all()
            return POLL
        if self._messages or self._runs or self._failed:
            self._write(is_retry=True)
            self._save()
        try:
            with outbox.holding(self._hold):
                if not self._scheduler:
                    self._start()
                # Now, so that the tick does not save a run before its job is written.
                if self._scheduler.should_sync():
                    self._scheduler._do_sync()
                interval = self._scheduler.tick()
        except Exception:
            # Keep the runs that came before the error.
            self._write()
            self._save()
            raise
        try:
            self._write()
        except Error as error:
            logger.warning("Celery's scheduler cannot write: %s. Retrying.", type(error).__name__)
            connections.close_all()
            return POLL
        self._save()
        return interval

    def _write(self, *, is_retry: bool = False) -> None:
        """Write what the tick has published, reserved and failed to publish."""
        if not (self._messages or self._runs or self._failed):
            return
        self._is_writing = True
        try:
            with transaction.atomic(using=sql.database(None)):
                self._renew()
                # The connection may have been lost after the commit.
                if is_retry and _are_noted(self._runs):
                    return
                for message in self._messages:
                    outbox.write([message])
                    self.active_at = monotonic()
                note_runs(self._runs)
                note_failures(self._failed)
                if monotonic() - self._renewed_at > POLL:
                    self._renew()
        finally:
            self._is_writing = False

    def _save(self) -> None:
        """Let the scheduler save the runs that have been written."""
        names, self._messages, self._runs, self._failed = list(self._runs), [], {}, set()
        if names and _has_shared_state(self._scheduler):
            self._scheduler._do_sync()
            _last_runs.rows.filter(name__in=[*map(_digest, names)]).delete()

    def _start(self) -> None:
        """Create a scheduler that knows what its predecessors have run."""
        cls = _adapted(scheduler_class(self._name))
        service = _Service(self.app, max_interval=self._max_interval, scheduler_cls=cls)
        self._scheduler = scheduler = service.scheduler
        _send_beat_init(service)
        # A receiver may have waited for a lock.
        self._renew()
        scheduler.sync_every_tasks = None
        _catch_due_errors(scheduler, self._fail)
        _restore(scheduler)
        reserve, apply_async = scheduler.reserve, scheduler.apply_async

        def reserve_and_note(entry: Any) -> Any:
            following = reserve(entry)
            self._runs[following.name] = following.last_run_at
            return following

        def apply_and_note(entry: Any, *args: Any, **kwargs: Any) -> Any:
            # The scheduler catches the error.
            try:
                result = apply_async(entry, *args, **kwargs)
            except Exception as error:
                self._fail(entry.name, error)
                raise
            self._logged.pop(entry.name, None)
            return result

        scheduler.reserve, scheduler.apply_async = reserve_and_note, apply_and_note

    def _fail(self, name: str, error: Exception) -> None:
        self._failed.add(name)
        # An ERROR may be mailed, so it is not repeated.
        if self._logged.get(name) != (problem := Failure.of(error).error_class):
            self._logged[name] = problem
            log_failure(name, error)


class _Service(Service):
    """The sender of `beat_init` for a scheduler that runs under the lease."""


class _SkipsInvalidEntries:
    """Keeps one entry of `beat_schedule` from stopping all. The worker reports such entries."""

    def merge_inplace(self: Any, entries: dict[str, Any]) -> None:
        valid = {}
        for name, raw in entries.items():
            with suppress(Exception):
                self.Entry(**dict(raw, name=name, app=self.app))
                valid[name] = raw
        Scheduler.merge_inplace(self, valid)


def _adapted(cls: Any) -> Any:
    """Return a scheduler class, changed for running on any host if it is one of Celery's."""
    if cls in (Scheduler, PersistentScheduler):
        cls = type(cls.__name__, (_SkipsInvalidEntries, cls), {})
    if isinstance(cls, type) and issubclass(cls, PersistentScheduler):
        # Its file would be outdated on every other host.
        in_memory = SimpleNamespace(open=lambda *args, **kwargs: shelve.Shelf({}, None, True))
        cls = type(cls.__name__, (cls,), {"persistence": in_memory})
    return cls


def _send_beat_init(service: Service) -> None:
    # RedBeat's receiver polls for its lock at max_interval, 5 minutes by default. A predecessor
    # that has lost the lease during an outage releases that lock within seconds.
    scheduler = service.scheduler
    interval = scheduler.max_interval
    if has_lock := bool(getattr(scheduler, "lock_key", None)):
        scheduler.max_interval = POLL
    signals.beat_init.send(sender=service)
    if has_lock:
        scheduler.max_interval = interval


def _catch_due_errors(scheduler: Any, fail: Callable[[str, Exception], None]) -> None:
    """Postpone an entry whose `is_due()` raises. Celery would stop, or only log the error."""
    original = scheduler.is_due

    def is_due(entry: Any) -> Any:
        try:
            return original(entry)
        except Exception as error:
            fail(entry.name, error)
            # Before Celery 5.7, the entry would stay on top of the heap.
            scheduler._heap = None
            return False, POLL

    def event(entry: Any) -> Any:
        try:
            due, delay = entry.is_due()
        except Exception as error:
            fail(entry.name, error)
            due, delay = False, ASK_AGAIN
        return event_t(scheduler._when(entry, 0 if due else delay) or 0, 5, entry)

    def populate_heap() -> None:
        scheduler._heap = heap = [*map(event, scheduler.schedule.values())]
        heapq.heapify(heap)

    scheduler.is_due = is_due
    if type(scheduler).populate_heap is Scheduler.populate_heap:
        scheduler.populate_heap = populate_heap


def _close(scheduler: Any, *, save: bool) -> None:
    """Close a scheduler, which releases its locks, and with `save` writes its state."""
    # django-celery-beat would save its entries again when the process exits.
    if finalizer := getattr(scheduler, "_finalize", None):
        finalizer.cancel()
    if not save:
        scheduler.sync = lambda: None
    try:
        scheduler.close()
    except Exception:
        logger.warning("Celery's scheduler could not be closed.", exc_info=True)


def _are_noted(runs: dict[str, datetime]) -> bool:
    """Return whether these runs, which are written all or none, have been recorded."""
    values = _run_values(runs, True).items()
    return any(_last_runs.get(name) == value for name, value in islice(values, 1))


def _has_shared_state(scheduler: Any) -> bool:
    """Return whether a scheduler saves its runs where other hosts can read them."""
    is_in_memory = type(scheduler).sync is Scheduler.sync
    return not (is_in_memory or isinstance(scheduler, PersistentScheduler))


def _restore(scheduler: Any) -> None:
    """Apply the recorded runs to a new scheduler, and record the entries that are new."""
    recorded = {name: rest for name, *rest in _last_runs.read().values()}
    is_shared, new, first_seen = _has_shared_state(scheduler), {}, {}
    for name, entry in list(scheduler.schedule.items()):
        if name not in recorded:
            if not is_shared or (name in scheduler.app.conf.beat_schedule):
                new[name] = entry.last_run_at
            continue
        text, has_run = recorded.pop(name)
        at = datetime.fromisoformat(text)
        at = at.astimezone(entry.last_run_at.tzinfo) if at.tzinfo else at
        if not is_shared:
            entry.last_run_at = at
        elif not has_run:
            first_seen[name] = at
        elif maybe_make_aware(at) > maybe_make_aware(entry.last_run_at):
            # The predecessor died between publishing this run and saving it.
            scheduler.reserve(entry).last_run_at = entry.last_run_at = at
    note_runs(new, has_run=False)
    _last_runs.rows.filter(name__in=[*map(_digest, recorded)]).delete()
    if first_seen:
        _count_from(first_seen, scheduler)


def _count_from(first_seen: dict[str, datetime], scheduler: Any) -> None:
    """Keep a change of holder from postponing the first run of an entry.

    django-celery-beat counts from a row's last change, and rewrites `beat_schedule` at each start.
    """
    populate_heap = scheduler.populate_heap

    def populate(*args: Any, **kwargs: Any) -> None:
        for name, entry in scheduler.schedule.items():
            if name in first_seen and not entry.total_run_count:
                entry.last_run_at = min(entry.last_run_at, first_seen[name], key=maybe_make_aware)
        populate_heap(*args, **kwargs)

    scheduler.populate_heap = populate


class BeatThread:
    """Runs the scheduler on a thread, whenever this process holds the lease."""

    def __init__(self, app: Celery, name: Any = None, max_interval: float | None = None) -> None:
        self._new_beat = partial(Beat, app, name or app.conf.beat_scheduler, max_interval)
        self._beat, self._thread = self._new_beat(), threading.Thread()
        self._hung: list[threading.Thread] = []
        self._stopped = threading.Event()

    def maintain(self) -> None:
        """Take the lease if it is free, renew it, and replace a scheduler that hangs."""
        self._hung = [thread for thread in self._hung if thread.is_alive()]
        if not self._thread.is_alive():
            if len(self._hung) < MOST_HUNG and not self._stopped.is_set():
                self._start()
        elif monotonic() - self._beat.active_at > (seconds := hang_seconds()):
            # Its own thread closes it, if it ever returns.
            self._hung.append(self._thread)
            hung, self._beat, self._thread = self._beat, self._new_beat(), threading.Thread()
            # Until a successor that hangs too has been noticed.
            hung.report(f"a tick has not returned within {seconds:g} s", seconds + lease_seconds())
            hung.release()
        else:
            self._beat.keep_lease()

    def run_once(self) -> None:
        """Publish what is due now, for a worker that ends when no job is due."""
        self._stopped.set()
        self._start()
        until = monotonic() + hang_seconds() + 2 * POLL
        while self._thread.is_alive() and monotonic() < until:
            self._thread.join(POLL)
            with suppress(Error):
                self.maintain()

    def stop(self) -> None:
        """Hand over the lease. A scheduler that hangs keeps it until it expires."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(2 * POLL)

    def _start(self) -> None:
        if self._beat.acquire():
            run = partial(self._run, self._beat)
            self._thread = threading.Thread(target=run, name="nobroker-beat", daemon=True)
            self._thread.start()

    def _run(self, beat: Beat) -> None:
        beat.app.set_current()
        try:
            while beat.is_held:
                if (seconds := beat.tick()) and self._stopped.wait(seconds):
                    break
        finally:
            beat.close()
            connections.close_all()


def join_lease(service: Service, *, workers_run_it: bool) -> None:
    """Make a `celery beat` process run its scheduler only while it holds the lease.

    `workers_run_it`: whether workers run the scheduler too, rather than periodic jobs.
    """
    if isinstance(service, _Service):
        return
    logs.enable()
    own, configured = map(scheduler_class, (service.scheduler_cls, service.app.conf.beat_scheduler))
    if own is configured:
        logger.warning("nobroker_work runs Celery's schedules, so you can stop celery beat.")
    else:
        logger.warning(
            "Workers do not know this process's --scheduler. Set Celery's beat_scheduler to "
            "'%s:%s', restart the workers, and stop celery beat.",
            own.__module__,
            own.__qualname__,
        )
    replaced = service.scheduler
    thread = BeatThread(service.app, service.scheduler_cls, service.max_interval)

    def tick() -> float:
        # Not before the first tick: another receiver of `beat_init` may yet give it a lock.
        if replaced.close != thread.stop:
            _close(replaced, save=False)
            replaced.close = thread.stop
        try:
            if workers_run_it or own is not configured:
                thread.maintain()
        except Error as error:
            logger.warning("celery beat cannot use the database: %s.", type(error).__name__)
            connections.close_all()
        return POLL

    replaced.tick = tick
