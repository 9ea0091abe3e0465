"""Runs the project's own beat scheduler in one process at a time, under a database lease.

The jobs of a tick and the times of its runs are written in one transaction that also renews the
lease. So a process that has lost the lease publishes nothing, and its successor repeats no slot.
"""

from __future__ import annotations

import json
import logging
import shelve
import threading
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

from celery import Celery, signals
from celery.beat import PersistentScheduler, Scheduler, Service
from celery.utils.imports import load_extension_class_names, symbol_by_name
from celery.utils.time import maybe_make_aware
from django.db import Error, connections, transaction
from django.utils.translation import gettext as _

from .. import conf, sql
from ..clock import Ahead, Now, monotonic
from ..reports.presence import Presence
from ..sql import formats
from ..values.failures import Failure
from ..worker import new_identity
from . import outbox
from .app import get_app
from .records import DAY, Kind, Records

logger = logging.getLogger("django_nobroker")

# A dead holder is replaced within VISIBILITY_TIMEOUT, or this many seconds if that is longer: a
# tick must fit into the lease.
SHORTEST_TAKEOVER = 10.0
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
    values = {_digest(name): [name, at.isoformat(), has_run] for name, at in times.items()}
    _last_runs.put(values, KEEP_LAST_RUN)


def _digest(name: str) -> str:
    # An entry's name may be longer than the column.
    return sha256(name.encode()).hexdigest()


def problems(*, is_expected: bool) -> list[str]:
    """Return what the health check reports. `is_expected`: even if no scheduler has run yet."""
    if error := _errors.get(""):
        return [_("Celery's scheduler failed: %s. See the workers' log.") % error]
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
        self.renewed_at = 0.0
        # The value of the lease's row; empty unless this process holds the lease.
        self._holder = ""
        self._scheduler: Any = None
        self._next_tick = self._next_try = 0.0
        self._last_error = ""
        # What the current tick has published and reserved.
        self._messages: list[outbox.Message] = []
        self._runs: dict[str, datetime] = {}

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
            self._holder, self.renewed_at = json.dumps(holder), monotonic()
            if former:
                logger.warning("Celery's scheduler in process %s has died or hangs.", former)
            logger.info("This process runs Celery's scheduler.")
        return self.is_held

    def tick(self) -> float:
        """Renew the lease and publish what is due; return the seconds until the next call."""
        try:
            self._renew_if_due()
            if monotonic() >= self._next_tick:
                self._next_tick = monotonic() + (self._publish_due() or 0)
            return min(max(self._next_tick - monotonic(), 0), POLL)
        except _LeaseLost:
            logger.warning("This process has lost the lease on Celery's scheduler.")
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and threading.current_thread().name == "MainThread":
                raise  # celery beat is being stopped.
            connections.close_all()
            # Give the other processes the first try.
            self._next_try = monotonic() + lease_seconds() / 3
            self.report(Failure.of(error).error_class, lease_seconds(), error)
        self._release()
        return POLL

    def close(self) -> None:
        """Close the scheduler, and hand over the lease."""
        try:
            # Closing saves the scheduler's state, which must not include unwritten runs.
            if self._scheduler and not self._runs:
                self._scheduler.close()
        finally:
            self._release()

    def report(self, problem: str, seconds: float, error: BaseException | None = None) -> None:
        """Log a failure, and fail the health check for some seconds."""
        # An ERROR may be mailed, so a repetition is only a warning.
        level = logging.WARNING if problem == self._last_error else logging.ERROR
        self._last_error = problem
        message = "Celery's scheduler failed: %s. It loses its lease; jobs keep running."
        logger.log(level, message, problem, exc_info=error)
        with suppress(Error):
            _errors.put({"": problem}, seconds)

    def _release(self) -> None:
        # django-celery-beat would save its outdated entries when the process exits.
        if finalizer := getattr(self._scheduler, "_finalize", None):
            finalizer.cancel()
        holder, self._holder, self._scheduler = self._holder, "", None
        self._messages, self._runs, self._next_tick = [], {}, 0.0
        with suppress(Error):
            _leases.rows.filter(value=holder).update(value="null", expires_at=Now())

    def _renew(self) -> None:
        if not _leases.rows.filter(value=self._holder).update(expires_at=Ahead(lease_seconds())):
            raise _LeaseLost
        self.renewed_at = monotonic()

    def _renew_if_due(self) -> None:
        if monotonic() - self.renewed_at > lease_seconds() / 4:
            try:
                self._renew()
            except Error as error:
                # An outage is not the scheduler's failure.
                connections.close_all()
                raise _LeaseLost from error

    def _hold(self, message: outbox.Message) -> None:
        self._messages.append(message)
        # One tick may publish a task for each of thousands of tenants.
        outbox.call(self._renew_if_due)

    def _publish_due(self) -> Any:
        logged = _LoggedErrors()
        try:
            with outbox.holding(self._hold), logged:
                self._scheduler = self._scheduler or self._start()
                # Now, so that the tick does not save a run before its job is written.
                if self._scheduler.should_sync():
                    self._scheduler._do_sync()
                interval = self._scheduler.tick()
        except Exception:
            # Keep the runs that came before the error, or one bad entry would stop all others.
            self._commit()
            raise
        self._commit()
        if logged.found:
            _errors.put({"": "an entry was not sent"}, self._scheduler.max_interval + POLL)
        return interval

    def _commit(self) -> None:
        if not (self._messages or self._runs):
            return
        with transaction.atomic(using=sql.database(None)):
            self._renew()
            outbox.write(self._messages)
            note_runs(self._runs)
        names, self._messages, self._runs = list(self._runs), [], {}
        if self._scheduler and _has_shared_state(self._scheduler):
            self._scheduler._do_sync()
            _last_runs.rows.filter(name__in=[*map(_digest, names)]).delete()

    def _start(self) -> Any:
        """Return a new scheduler that knows what its predecessors have run."""
        cls = scheduler_class(self._name)
        if isinstance(cls, type) and issubclass(cls, PersistentScheduler):
            # Its file would be outdated on every other host.
            in_memory = SimpleNamespace(open=lambda *args, **kwargs: shelve.Shelf({}, None, True))
            cls = type(cls.__name__, (cls,), {"persistence": in_memory})
        service = _Service(self.app, max_interval=self._max_interval, scheduler_cls=cls)
        scheduler = service.scheduler
        signals.beat_init.send(sender=service)
        scheduler.sync_every_tasks = None
        _restore(scheduler)
        reserve = scheduler.reserve

        def reserve_and_note(entry: Any) -> Any:
            following = reserve(entry)
            self._runs[following.name] = following.last_run_at
            return following

        scheduler.reserve = reserve_and_note
        return scheduler


class _Service(Service):
    """The sender of `beat_init` for a scheduler that runs under the lease."""


class _LoggedErrors:
    """Notices the errors of an entry that Celery logs instead of raising."""

    def __init__(self) -> None:
        self.found = False
        self._thread = threading.get_ident()

    def __enter__(self) -> None:
        logging.getLogger("celery.beat").addFilter(self)

    def __exit__(self, *exc_info: object) -> None:
        logging.getLogger("celery.beat").removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        self.found |= record.levelno >= logging.ERROR and record.thread == self._thread
        return True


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
    """Runs the scheduler on a thread of a worker, whenever that worker holds the lease."""

    def __init__(self, app: Celery) -> None:
        self._beat = Beat(app, app.conf.beat_scheduler)
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._is_hang_reported = False

    def maintain(self) -> None:
        """Take the lease if it is free, and report a scheduler that hangs."""
        if self._thread and self._thread.is_alive():
            seconds = lease_seconds()
            hangs = monotonic() - self._beat.renewed_at > seconds
            if hangs and not (self._is_hang_reported and is_running()):
                problem = f"a tick has not returned within {seconds:g} s"
                if not self._is_hang_reported:
                    self._beat.report(problem, seconds)
                _errors.put({"": problem}, seconds)
            self._is_hang_reported = hangs
        elif not self._stopped.is_set() and self._beat.acquire():
            self._start()

    def run_once(self) -> None:
        """Publish what is due now, for a worker that ends when no job is due."""
        self._stopped.set()
        if self._beat.acquire():
            self._start().join(lease_seconds())

    def _start(self) -> threading.Thread:
        self._thread = threading.Thread(target=self._run, name="nobroker-beat", daemon=True)
        self._thread.start()
        return self._thread

    def stop(self) -> None:
        """Hand over the lease. A scheduler that hangs keeps it until it expires."""
        self._stopped.set()
        if self._thread:
            self._thread.join(2 * POLL)

    def _run(self) -> None:
        self._beat.app.set_current()
        try:
            while self._beat.is_held:
                if (seconds := self._beat.tick()) and self._stopped.wait(seconds):
                    break
            self._beat.close()
        finally:
            connections.close_all()


class _LeasedScheduler:
    """Replaces the scheduler of `celery beat`, so that it takes turns with the workers."""

    def __init__(self, service: Service, *, is_needed: bool) -> None:
        self._beat = Beat(service.app, service.scheduler_cls, service.max_interval)
        self._is_needed = is_needed
        self._replaced = service.scheduler

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replaced, name)

    def tick(self) -> float:
        try:
            if self._is_needed and (self._beat.is_held or self._beat.acquire()):
                return self._beat.tick()
        except Error as error:
            logger.warning("celery beat cannot use the database: %s.", type(error).__name__)
            connections.close_all()
        return POLL

    def should_sync(self) -> bool:
        return False

    def close(self) -> None:
        self._beat.close()


def join_lease(service: Service, *, workers_run_it: bool) -> None:
    """Make a `celery beat` process run its scheduler only while it holds the lease.

    `workers_run_it`: whether workers run the scheduler too, rather than periodic jobs.
    """
    if isinstance(service, _Service):
        return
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
    service.scheduler = _LeasedScheduler(service, is_needed=workers_run_it or own is not configured)
