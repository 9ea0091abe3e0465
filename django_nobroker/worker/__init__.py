"""Worker: leases jobs of one or more queues, runs them, and settles them.

Read it in this order:

- `held` is one leased job, as a state machine. `holdings` has all of them, and counts the slots.
- `crew` starts the threads, watches them, and ends them. They share a `context`.
- Claim: `feeder` is the polling loop, and `claimer` leases jobs, lane by lane (`lanes`).
- Run: `execution.pipeline` is the one path of every attempt. `execution.runner` drives it on
  threads, and `execution.inline` on the caller's thread.
- Settle: `settler` batches what has ended, `verdicts` decides what becomes of each job, and
  `settlements` writes that. `announcer` passes the outcome to `django_nobroker.events`.
- Renew: `keeper` renews leases and does the `chores`, such as ending expired leases.

`runtime` has what all this runs on: connections, threads, the watchdog and the supervisor.
`speedups` only makes workers faster, and can be skipped.

Terms:

- settle: write a job's outcome, which ends its lease.
- release: put an unstarted job back, without using up an attempt.
- slot: room for one running job. A worker has `concurrency` slots.
- lane: the ready jobs of one queue with the same priority and number of lost leases.
- solo job: one that has lost a lease, so may have crashed a worker. It stops prefetching while it
  is held, but other jobs still run beside it.
- notice: a PostgreSQL NOTIFY that tells workers of new jobs.
"""

from __future__ import annotations

import os
import platform
import socket
import uuid
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import django
from django.db import connections

from .. import __version__, conf, sql
from ..events.counters import WorkerStats
from ..integrations import adapters
from ..middleware import chain
from ..models import WorkerProcess
from ..queue import Queue
from ..transitions import refuse_transaction
from ..values.failures import clean
from .context import Context
from .crew import Crew
from .execution.handlers import Handlers
from .options import WorkerOptions
from .runtime import process
from .runtime.sessions import log_connection_needs

__all__ = ["Worker", "WorkerOptions", "WorkerStats"]


class Worker:
    """Runs the jobs of a queue, with `handler` or the HANDLER of the queue's settings.

    `handler` is a function that takes a job, plain or async, or a dotted path to one. Up to
    `concurrency` jobs run at a time: plain handlers on threads, async ones on an event loop.
    `idle_timeout` ends the run this many seconds after a job was last due, leased or waiting for a
    retry. Durations are seconds or timedeltas.

    Raises QueueError for values out of range, HandlerNotFound for a path that leads nowhere.
    """

    def __init__(
        self,
        queue: Queue | str,
        handler: Callable[..., Any] | str | None = None,
        *,
        concurrency: int = 1,
        poll_interval: float | timedelta | None = None,
        max_jobs: int | None = None,
        idle_timeout: float | timedelta | None = None,
        handle_signals: bool = True,
    ) -> None:
        queue = queue if isinstance(queue, Queue) else Queue(queue)
        self._set_up(
            WorkerOptions.checked(
                queues=[queue.name],
                concurrency=concurrency,
                poll_interval=poll_interval,
                max_jobs=max_jobs,
                idle_timeout=idle_timeout,
                handle_signals=handle_signals,
            ),
            handler,
            queue.alias,
            queue,
        )

    @classmethod
    def serving(
        cls, options: WorkerOptions, handler: Any = None, *, using: str | None = None
    ) -> Worker:
        """Return a worker built from WorkerOptions, which allow several queues and more limits."""
        worker = cls.__new__(cls)
        worker._set_up(options, handler, sql.database(using), None)
        return worker

    def _set_up(
        self, options: WorkerOptions, handler: Any, alias: str, queue: Queue | None
    ) -> None:
        self.options = options
        self.alias = alias
        self.identity = new_identity()
        self._has_run = False
        # Whether handlers still ran when the run ended. Python may wait for their threads at exit.
        self.gave_up = False
        # Whether it stopped because a handler ignored its time limit.
        self.limit_was_ignored = False
        # Called once signals are listened to, before the first lease.
        self.on_start: Callable[[], None] | None = None
        # Called several times a second; see `Parent.heartbeat`.
        self.on_beat: Callable[[float, bool], None] = lambda patience, retiring: None
        # Called when one of its threads hangs, before that is logged and ends the run.
        self.on_standstill: Callable[[], None] = lambda: None
        self._handlers = Handlers(handler)
        self._queue = queue
        self._crew: Crew | None = None
        self._stop_asked = False

    def run(self, *, inline: bool = False) -> WorkerStats:
        """Work until stopped; return what was done.

        SIGINT or SIGTERM lets what runs finish and settle; a second one leaves at once. Inside a
        test's own transaction, on an in-memory database, and where `inline` asks for it, it works
        without threads, on the caller's connection. Raises LeaseInTransaction inside any other
        transaction, and Standstill if a part of the worker makes no progress for minutes.
        """
        connection = connections[self.alias]
        refuse_transaction(connection)
        # Unusable middleware must fail here, and not each job.
        chain.installed()
        if self._has_run:
            # A new identity for each run: the leases of an earlier one are not its own.
            self.identity = new_identity()
        self._has_run = True
        context = Context(
            self.alias, self._process(), self.options, self._handlers, self._queue_options
        )
        context.on_beat = self.on_beat
        crew = self._crew = Crew(context, self.on_standstill)
        if self._stop_asked:
            context.stop()
        try:
            with process.running(context.stop, handle_signals=self.options.handle_signals):
                if self.on_start is not None:
                    self.on_start()
                dialect = sql.dialect(connection)
                if inline or connection.in_atomic_block or dialect.is_private(connection):
                    return crew.work_inline()
                log_connection_needs(connection, self.options.concurrency)
                serving = adapters.serving(self.alias, context.process, burst=self.options.burst)
                with serving as context.adapter_tasks:
                    # This thread only watches the others, and needs no connection.
                    connections[self.alias].close()
                    return crew.work()
        finally:
            self.gave_up = crew.gave_up
            self.limit_was_ignored = crew.limit_was_ignored
            self._crew = None
            self._stop_asked = False

    def stop(self, *, at_once: bool = False) -> None:
        """Stop the worker, after running jobs finish or immediately. Thread-safe."""
        self._stop_asked = True
        if self._crew is not None:
            self._crew.context.stop(at_once=at_once)

    @property
    def is_running(self) -> bool:
        """Whether the worker is running."""
        return self._crew is not None

    def _queue_options(self, name: str) -> conf.QueueOptions:
        if self._queue is not None and name == self._queue.name:
            return self._queue.options
        return conf.current().options(name)

    def _process(self) -> WorkerProcess:
        served = [*(self.options.queues or ["*"]), *(f"!{name}" for name in self.options.exclude)]
        return WorkerProcess(
            identity=self.identity,
            name=clean(self.options.name, 190),
            host=clean(socket.gethostname(), 250),
            pid=os.getpid(),
            queues=", ".join(served),
            concurrency=self.options.concurrency,
            versions=(
                f"django-nobroker {__version__}, Django {django.__version__}, "
                f"Python {platform.python_version()}, {sql.driver(connections[self.alias])}"
            ),
        )


def new_identity() -> str:
    """Return a unique worker id: host, pid and a random suffix."""
    return f"{clean(socket.gethostname(), 100)}:{os.getpid()}:{uuid.uuid4().hex[:8]}"
