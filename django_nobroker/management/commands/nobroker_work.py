"""manage.py nobroker_work: run a worker until it is stopped."""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import sys
import threading
import time
import traceback
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Iterator, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn, TextIO

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import Error, connections
from django.utils import autoreload

from django_nobroker import compat, sql
from django_nobroker.clock import monotonic
from django_nobroker.exceptions import QueueError, Standstill
from django_nobroker.integrations import telemetry
from django_nobroker.management.database import (
    BAD_USAGE,
    add_database,
    require_database,
    unusable,
    wait_for_database,
)
from django_nobroker.reports import stats
from django_nobroker.values.queue_filter import checked_patterns
from django_nobroker.worker import Worker, WorkerOptions, WorkerStats
from django_nobroker.worker.preload import close_connections, preload
from django_nobroker.worker.runtime import system
from django_nobroker.worker.runtime.heartbeat_file import HeartbeatFile
from django_nobroker.worker.runtime.program import STOOD_STILL, STUCK, Program
from django_nobroker.worker.runtime.supervisor import Parent, Supervisor

logger = logging.getLogger("django_nobroker")

# Seconds that a worker has to stop before --reload starts another.
STOP_FOR = 5.0


class Command(BaseCommand):
    """Parse, check that the database is ready, run, and exit with a documented code."""

    help = (
        "Runs background jobs until it is stopped. Ctrl-C or SIGTERM lets running jobs finish; a "
        "second signal, over a second later, stops the worker immediately."
    )
    requires_system_checks: list[str] = []
    # Whether the process's own command line is this command.
    _is_whole_program = False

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
            action="append",
            metavar="QUEUES",
            help="Comma-separated queues to serve, or patterns such as 'org-*', in order of "
            "priority. Can be repeated. Default: all queues, in turn.",
        )
        add(
            "--exclude",
            action="append",
            metavar="QUEUES",
            help="Comma-separated queues or patterns to skip. Can be repeated.",
        )
        add(
            "--round-robin",
            action="store_true",
            help="Serve the listed queues in turn, instead of in order of priority.",
        )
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
        add(
            "--wait",
            type=seconds_to_wait,
            default=0.0,
            metavar="SECONDS",
            help="On start-up, wait this long for the database and its migrations.",
        )
        add(
            "--heartbeat-file",
            metavar="PATH",
            help="Touch this file every few seconds, for a liveness probe.",
        )
        add("--name", default="", help="A name to show in the list of workers.")
        add_database(parser)

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_whole_program = Program.has_arguments(argv[1:])
        super().run_from_argv(argv)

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
        is_whole = self._is_program and (self._is_whole_program or parent is not None)
        self._program = Program(is_whole=is_whole)
        self._heartbeat = HeartbeatFile(options["heartbeat_file"])
        with self._program if self._is_program else contextlib.nullcontext():
            if parent is None and not self._program.limits:
                self._check_heartbeat_file()
            if parent is None and (options["processes"] is not None or options["preload"]):
                self._supervise(options)
            self._serve(options, parent)

    def _check_heartbeat_file(self) -> None:
        try:
            self._heartbeat.touch()
        except (OSError, ValueError) as error:
            message = f"--heartbeat-file must be a file that this user can write: {error}"
            raise CommandError(message, returncode=BAD_USAGE) from error

    def _serve(self, options: dict[str, Any], parent: Parent | None) -> None:
        self._heartbeat.beat()
        if self._program.limits and not self._resume(options):
            return
        with bad_usage():
            worker = Worker.serving(
                self._options(options, parent), options["handler"], using=options["database"]
            )
        if parent is not None:
            worker.on_beat = parent.heartbeat
            parent.watch(worker.stop)
        if not self._program.limits:
            # A parent has waited already.
            self._wait(worker.alias, 0.0 if parent else options["wait"])
            warn_of_unknown_queues(worker)
        self._work(worker, parent, options["verbosity"])

    def _wait(self, alias: str, seconds: float) -> None:
        if seconds:
            wait_for_database(alias, seconds, self._heartbeat.beat)
        else:
            require_database(alias)

    def _resume(self, options: dict[str, Any]) -> bool:
        """Apply what is left of the limits after a restart; return whether there is time left."""
        options["max_jobs"], ends_at = (self._program.limits[key] for key in ("jobs", "ends_at"))
        try:
            # An outage ends no worker that has once started.
            seconds = math.inf if ends_at is None else ends_at - monotonic()
            wait_for_database(sql.database(options["database"]), seconds, self._heartbeat.beat)
        except CommandError:
            if ends_at is None or monotonic() < ends_at:
                raise
        if ends_at is not None:
            options["max_time"] = ends_at - monotonic()
        return ends_at is None or options["max_time"] > 0

    def _work(self, worker: Worker, parent: Parent | None, verbosity: int) -> None:
        if parent is not None:
            check_memory(worker.options)
        self._is_supervised = parent is not None
        worker.is_replaceable = self._program.is_whole
        worker.on_progress = self._heartbeat.beat
        worker.on_start = lambda: self._on_start(worker, verbosity)
        # A restart of --reload ends the process while the worker is on another thread.
        atexit.register(stop_and_wait, worker)
        done = self._run(worker, verbosity)
        atexit.unregister(stop_and_wait)
        if parent is not None and not done.leased:
            check_memory(worker.options)

    def _on_start(self, worker: Worker, verbosity: int) -> None:
        self._program.has_started = True
        max_time = worker.options.max_time
        self._ends_at = None if max_time is None else monotonic() + max_time
        # Print only once signal handlers are installed: a reader may send a signal at once.
        self._announce(worker, verbosity)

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
        with bad_usage():
            self._options(options, None)

    def _supervise(self, options: dict[str, Any]) -> NoReturn:
        """Run the worker in several processes, and end with their exit code."""
        if not self._is_program or not hasattr(os, "fork"):
            option = "--preload" if options["preload"] else "--processes"
            raise CommandError(
                f"{option} works only from a shell on Linux or macOS, where a process can fork. "
                "Elsewhere, start several workers instead.",
                returncode=BAD_USAGE,
            )
        if options["wait"]:
            with bad_usage():
                self._options(options, None)
                self._wait(sql.database(options["database"]), options["wait"])
            close_connections()
        finite = options["burst"] or options["idle_timeout"] is not None
        supervisor = Supervisor(
            options["processes"] or 1, finite=finite, max_time=options["max_time"]
        )
        if options["preload"]:
            with bad_usage():
                preload(self._options(options, None), options["handler"])
            supervisor.fork_into = partial(self._serve_forked, options)
        sys.exit(supervisor.run())

    def _serve_forked(self, options: dict[str, Any], parent: Parent) -> NoReturn:
        self._program.is_whole = True
        self._program.run_forked(partial(self._serve, options, parent))

    def _run(self, worker: Worker, verbosity: int) -> WorkerStats:
        leave_behind = partial(self._leave_behind, worker, verbosity)
        if self._is_program:
            keep_open(sys.stdout, sys.stderr)
            worker.on_standstill, worker.on_stuck = self._program.leave_soon, leave_behind
        try:
            done = self._unsilenced.copy().run(worker.run)
        except BaseException as error:
            is_unsound = worker.gave_up or worker.is_retired or isinstance(error, Standstill)
            if self._is_program and is_unsound:
                leave_behind(None, error)
            raise
        if self._is_program and (worker.gave_up or worker.is_retired):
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
        """End this process without waiting for what its handlers have left behind."""
        if isinstance(error, Standstill):
            self._program.leave(STOOD_STILL)
        if error is not None:
            self._program.leave(1, partial(traceback.print_exception, error))
        report = partial(self._report, worker, verbosity, done)
        if worker.is_retired and not worker.gave_up:
            atexit.unregister(stop_and_wait)
            self._program.retire(report, self._limits_left(worker))
        self._program.leave(STUCK if worker.limit_was_ignored else 0, report)

    def _limits_left(self, worker: Worker) -> dict[str, Any] | None:
        """Return the limits for a restart in place, or None if the process is to exit."""
        jobs, ends_at = worker.jobs_left, self._ends_at
        if self._is_supervised or jobs <= 0 or (ends_at is not None and monotonic() >= ends_at):
            return None
        return {"jobs": None if jobs == math.inf else jobs, "ends_at": ends_at}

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
                "round_robin",
                "name",
            )
        }
        if parent is not None:
            parent.stagger(limits)
        queues = checked_patterns(names(options["queue"], default="*"), "--queue")
        exclude = checked_patterns(names(options["exclude"]), "--exclude", excluding=True)
        return WorkerOptions.checked(queues=queues, exclude=exclude, **limits)

    def _announce(self, worker: Worker, verbosity: int) -> None:
        worker.on_beat(0, False)
        if not verbosity:
            return
        served = ", ".join(worker.options.queues or ("all queues",))
        without = f" except {', '.join(worker.options.exclude)}" if worker.options.exclude else ""
        order = ", in turn" if worker.options.round_robin else ""
        dialect = sql.dialect(connections[worker.alias])
        self.stdout.write(
            f"Worker {worker.identity} serves {served}{without}{order}, "
            f"{worker.options.concurrency} at a time, on {worker.alias!r} ({dialect.name}). "
            "Ctrl-C stops it."
        )


@contextlib.contextmanager
def bad_usage() -> Iterator[None]:
    """Exit with code 2 if the block finds an invalid option, setting or handler."""
    try:
        yield
    except (QueueError, ImproperlyConfigured, ImportError) as error:
        raise CommandError(str(error), returncode=BAD_USAGE) from error


def warn_of_unknown_queues(worker: Worker) -> None:
    """Log which queues may be misspelled. A pattern may be meant for future queues."""
    try:
        unknown = stats.unknown_queues(worker.alias, worker.options.served.named)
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


def names(given: str | Sequence[str] | None, default: str = "") -> list[str]:
    """Return the entries of one or more comma-separated lists. call_command() may pass a string."""
    given = default if given is None else given
    text = given if isinstance(given, str) else ",".join(given)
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


def seconds_to_wait(text: str) -> float:
    """Return the seconds of --wait."""
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := float(text)) < math.inf:
            return seconds
    raise ArgumentTypeError(f"{text!r:.80} must be a number of seconds, 0 or more")


def show_log(verbosity: int) -> None:
    """Log to stderr unless the project's LOGGING already provides a handler."""
    logger = logging.getLogger("django_nobroker")
    if logger.hasHandlers() or verbosity == 0:
        return
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    handler.addFilter(is_not_printed_by_root)
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG if verbosity > 1 else logging.INFO)


def is_not_printed_by_root(record: logging.LogRecord) -> bool:
    """Avoid printing a record twice: a job's logging.info() gives the root logger a handler."""
    return not logger.propagate or not any(
        getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
        and record.levelno >= handler.level
        and handler.filter(record)
        for handler in logging.root.handlers
    )


def keep_open(*streams: TextIO | None) -> None:
    """Keep job handlers from closing the streams that the whole process logs to."""
    for stream in streams:
        if stream is not None:
            stream.close = stream.flush  # type: ignore[method-assign]
