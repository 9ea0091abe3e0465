"""manage.py nobroker_work: run a worker until it is stopped."""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import logging
import os
import sys
import threading
import time
import traceback
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn, TextIO

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import Error, connections
from django.utils import autoreload

from django_nobroker import compat, events, sql
from django_nobroker.clock import monotonic
from django_nobroker.exceptions import QueueError, Standstill
from django_nobroker.integrations import telemetry
from django_nobroker.management.database import (
    BAD_USAGE,
    add_database,
    require_database,
    unusable,
)
from django_nobroker.reports import stats
from django_nobroker.worker import Worker, WorkerOptions, WorkerStats
from django_nobroker.worker.preload import preload
from django_nobroker.worker.runtime import sessions, system
from django_nobroker.worker.runtime.process import exit_on_signals
from django_nobroker.worker.runtime.supervisor import Parent, Supervisor

logger = logging.getLogger("django_nobroker")

# Exit codes: a handler ignored its time limit; a part of the worker stalled.
STUCK = 6
STOOD_STILL = 7
# Seconds before a stalled worker is forced to exit.
LEAVE_WITHIN = 20.0
# Seconds that a worker has to stop before --reload starts another.
STOP_FOR = 5.0


class Command(BaseCommand):
    """Parse, check that the database is ready, run, and exit with a documented code."""

    help = (
        "Runs background jobs until it is stopped. Ctrl-C or SIGTERM lets running jobs finish; a "
        "second signal stops the worker immediately."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add(
            "handler",
            nargs="?",
            help="module:function that runs all jobs. Default: the HANDLER of each queue.",
        )
        add(
            "-q",
            "--queue",
            default="*",
            metavar="QUEUES",
            help="Comma-separated queues to serve, in order of priority. Default: all "
            "queues, in turn.",
        )
        add("--exclude", default="", metavar="QUEUES", help="Comma-separated queues to skip.")
        add(
            "-c",
            "--concurrency",
            type=int,
            default=1,
            metavar="N",
            help="Run up to N jobs at a time. Default: 1.",
        )
        add(
            "--poll-interval",
            type=float,
            metavar="SECONDS",
            help="How often to poll for new jobs. Default: 0.1, or 0.4 on SQLite and with "
            "PostgreSQL notifications. These rise to 0.4 and 0.8 when other workers are "
            "running.",
        )
        add("--max-jobs", type=int, metavar="N", help="Stop after N jobs.")
        add("--max-time", type=float, metavar="SECONDS", help="Stop after running for this long.")
        add(
            "--max-memory",
            type=float,
            metavar="MIB",
            help="Stop when the process uses more memory than this.",
        )
        add(
            "--idle-timeout",
            type=float,
            metavar="SECONDS",
            help="Stop after being idle for this long.",
        )
        add("--burst", action="store_true", help="Stop when no job is due.")
        add(
            "--shutdown-timeout",
            type=float,
            metavar="SECONDS",
            help="On shutdown, interrupt jobs that are still running after this long. By "
            "default, the worker waits for them to finish.",
        )
        add(
            "--processes",
            type=number_of_processes,
            metavar="N",
            help="Run N worker processes and replace those that exit. Use auto for one per "
            "available CPU. Default: one worker, in this process.",
        )
        add(
            "--preload",
            action="store_true",
            help="Load the project once and fork the worker processes, which then share memory "
            "and start at once. Implies --processes 1.",
        )
        add(
            "--reload",
            action="store_true",
            help="Restart when the code changes. For development.",
        )
        add("--name", default="", help="A name to show in the list of workers.")
        add_database(parser)

    def execute(self, *args: Any, **options: Any) -> str | None:
        self._unsilenced = copy_context()
        # Each query of the start-up checks would be a trace of its own.
        with telemetry.silence():
            return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> None:
        show_log(int(options["verbosity"]))
        if options["reload"]:
            self._check_reload(options)
            options["reload"] = False
            autoreload.run_with_reloader(self._work_until_reload, **options)
            return
        parent = Parent.of_this_process()
        if parent is None and (options["processes"] is not None or options["preload"]):
            self._supervise(options)
        self._serve(options, parent)

    def _serve(self, options: dict[str, Any], parent: Parent | None) -> None:
        if self._is_program:
            exit_on_signals()
        try:
            worker = Worker.serving(
                self._options(options, parent), options["handler"], using=options["database"]
            )
        except (QueueError, ImproperlyConfigured, ImportError) as error:
            raise CommandError(str(error), returncode=BAD_USAGE) from error
        self._work(worker, parent, options["verbosity"])

    def _work(self, worker: Worker, parent: Parent | None, verbosity: int) -> None:
        if parent is not None:
            worker.on_beat, worker.is_supervised = parent.heartbeat, True
            parent.watch(worker.stop)
        require_database(worker.alias)
        warn_of_unknown_queues(worker)
        if parent is not None:
            check_memory(worker.options)
        # Print only once signal handlers are installed: a reader may send a signal at once.
        worker.on_start = lambda: self._announce(worker, verbosity)
        # A restart of --reload ends the process while the worker is on another thread.
        atexit.register(stop_and_wait, worker)
        done = self._run(worker, verbosity)
        atexit.unregister(stop_and_wait)
        if parent is not None and not done.leased:
            check_memory(worker.options)

    def _work_until_reload(self, **options: Any) -> None:
        """Run the worker in the child process of Django's autoreloader."""
        try:
            self.handle(**options)
        except CommandError as error:
            cause = error.__cause__
            if isinstance(cause, ImportError) and not isinstance(cause, QueueError):
                # The reloader watches the file in which an error was raised.
                raise cause from None
            self.stderr.write(f"{error}\nThe worker will restart when the code changes.")

    def _check_reload(self, options: dict[str, Any]) -> None:
        if options["processes"] is not None:
            raise CommandError("--reload supports only one process.", returncode=BAD_USAGE)
        if options["preload"]:
            raise CommandError("--reload cannot be combined with --preload.", returncode=BAD_USAGE)
        if not (settings.DEBUG or sys.stderr.isatty()):
            raise CommandError(
                "--reload is for development, in a terminal or with DEBUG = True. In production, "
                "restart workers after a deploy.",
                returncode=BAD_USAGE,
            )
        try:
            self._options(options, None)
        except QueueError as error:
            raise CommandError(str(error), returncode=BAD_USAGE) from error

    def _supervise(self, options: dict[str, Any]) -> NoReturn:
        """Run the worker in several processes, and end with their exit code."""
        if not self._is_program or not hasattr(os, "fork"):
            option = "--preload" if options["preload"] else "--processes"
            raise CommandError(
                f"{option} works only from a shell on Linux or macOS, where a process can fork. "
                "Elsewhere, start several workers instead.",
                returncode=BAD_USAGE,
            )
        finite = options["burst"] or options["idle_timeout"] is not None
        supervisor = Supervisor(
            options["processes"] or 1, finite=finite, max_time=options["max_time"]
        )
        if options["preload"]:
            exit_on_signals()
            try:
                preload(self._options(options, None), options["handler"])
            except (QueueError, ImproperlyConfigured, ImportError) as error:
                raise CommandError(str(error), returncode=BAD_USAGE) from error
            supervisor.fork_into = partial(self._serve, options)
        sys.exit(supervisor.run())

    def _run(self, worker: Worker, verbosity: int) -> WorkerStats:
        # Children that no job started, such as those of an entrypoint script.
        self._inherited = system.children()
        leave_behind = partial(self._leave_behind, worker, verbosity)
        if self._is_program:
            keep_open(sys.stdout, sys.stderr)
            worker.on_standstill, worker.on_stuck = leave_soon, leave_behind
        try:
            done = self._unsilenced.copy().run(worker.run)
        except BaseException as error:
            if self._is_program and (worker.gave_up or isinstance(error, Standstill)):
                leave_behind(None, error)
            raise
        if self._is_program and worker.gave_up:
            leave_behind(done, None)
        self._report(worker, verbosity, done)
        return done

    def _report(self, worker: Worker, verbosity: int, done: WorkerStats | None) -> None:
        if verbosity and done:
            told = ", ".join(f"{name.replace('_', ' ')} {n}" for name, n in done._asdict().items())
            # A handler may have closed it.
            with contextlib.suppress(OSError, ValueError):
                self.stdout.write(f"Worker {worker.identity} ended: {told}.")

    def _leave_behind(
        self, worker: Worker, verbosity: int, done: WorkerStats | None, error: BaseException | None
    ) -> NoReturn:
        """Exit now, because the process would otherwise wait for abandoned handlers."""
        if isinstance(error, Standstill):
            leave(STOOD_STILL, self._inherited)
        if error is not None:
            leave(1, self._inherited, partial(traceback.print_exception, error))
        report = partial(self._report, worker, verbosity, done)
        leave(STUCK if worker.limit_was_ignored else 0, self._inherited, report)

    @property
    def _is_program(self) -> bool:
        """Whether the worker owns this process; false under call_command() and --reload.

        The autoreloader has its own exit codes, and runs the worker on another thread.
        """
        is_main = threading.current_thread() is threading.main_thread()
        return is_main and compat.is_from_command_line(self)

    def _options(self, options: dict[str, Any], parent: Parent | None) -> WorkerOptions:
        limits = {
            name: options[name]
            for name in (
                "concurrency",
                "poll_interval",
                "max_jobs",
                "max_time",
                "max_memory",
                "idle_timeout",
                "shutdown_timeout",
                "burst",
                "name",
            )
        }
        if parent is not None:
            parent.stagger(limits)
        queues = None if options["queue"] == "*" else names(options["queue"])
        return WorkerOptions.checked(queues=queues, exclude=names(options["exclude"]), **limits)

    def _announce(self, worker: Worker, verbosity: int) -> None:
        worker.on_beat(0, False)
        if not verbosity:
            return
        served = ", ".join(worker.options.queues or ("all queues",))
        without = f" except {', '.join(worker.options.exclude)}" if worker.options.exclude else ""
        dialect = sql.dialect(connections[worker.alias])
        self.stdout.write(
            f"Worker {worker.identity} serves {served}{without}, {worker.options.concurrency} at "
            f"a time, on {worker.alias!r} ({dialect.name}). Ctrl-C stops it."
        )


def warn_of_unknown_queues(worker: Worker) -> None:
    """Log which queues may be misspelled."""
    try:
        unknown = stats.unknown_queues(worker.alias, worker.options.queues or ())
    except Error as error:
        raise unusable(worker.alias, error) from error
    for name in unknown:
        logger.warning(
            "Queue %s is not in NOBROKER['QUEUES'] and has no jobs. Check its name.", name
        )


def check_memory(options: WorkerOptions) -> None:
    """Refuse a --max-memory under which the supervisor would restart idle workers forever."""
    used = system.resident_bytes() / 2**20
    if options.max_memory is not None and used > options.max_memory:
        raise CommandError(
            f"--max-memory is {options.max_memory:g} MiB, but a worker uses {used:.0f} MiB before "
            "its first job. Raise the limit.",
            returncode=BAD_USAGE,
        )


def names(text: str) -> list[str]:
    """Return the queue names of a comma-separated list."""
    return [name.strip() for name in text.split(",") if name.strip()]


def stop_and_wait(worker: Worker) -> None:
    """Stop the worker and release its jobs, so that they need not wait for lease expiry."""
    worker.stop(at_once=True)
    until = monotonic() + STOP_FOR
    while worker.is_running and monotonic() < until:
        time.sleep(0.05)


def number_of_processes(text: str) -> int:
    """Return how many processes an option asks for."""
    if text == "auto":
        return system.cpu_count()
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentTypeError(f"{text!r:.80} must be auto or a positive integer")
    return int(text)


def show_log(verbosity: int) -> None:
    """Log to stderr unless the project's LOGGING already provides a handler."""
    logger = logging.getLogger("django_nobroker")
    if logger.hasHandlers() or verbosity == 0:
        return
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG if verbosity > 1 else logging.INFO)


def keep_open(*streams: TextIO | None) -> None:
    """Keep job handlers from closing the streams that the whole process logs to."""
    for stream in streams:
        if stream is not None:
            stream.close = stream.flush  # type: ignore[method-assign]


def leave_soon() -> None:
    """End the process within seconds, even if the log or the database hangs."""

    def wait() -> None:
        time.sleep(LEAVE_WITHIN)
        try:
            faulthandler.dump_traceback()
            events.flush()
        finally:
            os._exit(STOOD_STILL)

    threading.Thread(target=wait, daemon=True).start()


def flush_output() -> None:
    """Flush stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        # A handler may have closed or replaced it.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()


def leave(code: int, spare: set[int], last_words: Callable[[], None] = lambda: None) -> NoReturn:
    """Exit without waiting for running handlers, and stop their statements and subprocesses."""
    # The process may have run out of threads.
    with contextlib.suppress(RuntimeError):
        # With a time limit: a job that hangs in a log handler or in print() holds its lock.
        sql.call_all([last_words])
        sql.call_all([flush_output, logging.shutdown, events.flush], telemetry.FLUSH_WITHIN)
        # Last, so that no handler gets to start others.
        sql.call_all(session.cancel for session in sessions.all_open().values())
    for pid in system.children() - spare:
        with contextlib.suppress(OSError):
            # Daemons have their own session.
            if os.getsid(pid) == os.getsid(0):
                system.kill(system.freeze_trees([pid]))
    os._exit(code)
