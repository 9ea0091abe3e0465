"""nobroker ukue: move jobs from a ukue file into the project, or the other way."""

from __future__ import annotations

import signal
import sqlite3
import time
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError
from django.db import connections, reset_queries

from django_nobroker import conf
from django_nobroker.exceptions import QueueError
from django_nobroker.management.base import NOT_DONE, Verb, counted
from django_nobroker.management.progress import interruptions_late
from django_nobroker.sql import table_version
from django_nobroker.ukue.exporting import Export
from django_nobroker.ukue.file import is_busy, open_file
from django_nobroker.ukue.importing import Import
from django_nobroker.values.failures import in_a_line

# Seconds between two passes with --follow.
POLL_INTERVAL = 0.5
TRANSFERS: dict[str, type[Import | Export]] = {"import": Import, "export": Export}


class Command(Verb):
    """Move jobs in one pass, or repeatedly until interrupted."""

    help = (
        "Moves jobs to or from ukue, a separate job queue that is stored in one SQLite file. "
        "Waiting jobs and dead letters keep their priority, due time and attempts. Other programs "
        "can keep using the file."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("direction", choices=list(TRANSFERS), help="Import from the file, or export to it.")
        add("file", type=Path, metavar="FILE", help="The ukue file. export creates it if needed.")
        add(
            "-q",
            "--queue",
            action="append",
            default=[],
            metavar="NAME",
            help="The queue to move. Can be repeated. Required for export; import defaults to all.",
        )
        add("--follow", action="store_true", help="Keep moving new jobs until interrupted.")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        path, is_export = options["file"], options["direction"] == "export"
        for queue in options["queue"]:
            conf.checked_queue_name(queue)
        if is_export and not options["queue"]:
            raise QueueError("Specify the queue to export with -q NAME.")
        if is_export and path.resolve() == Path(connections[alias].settings_dict["NAME"]).resolve():
            raise QueueError(f"{path} is the project's own database. Export to another file.")
        if self._is_program:
            # Stop between batches, as for Ctrl-C, so that a deploy exports nothing twice.
            signal.signal(signal.SIGINT, signal.default_int_handler)
            signal.signal(signal.SIGTERM, lambda *args: signal.raise_signal(signal.SIGINT))
        self.moved = 0
        self.problems: set[str] = set()
        try:
            while options["follow"]:
                self._follow(path, alias)
            running = self._run_pass(path, alias)
        except (sqlite3.Error, OSError) as error:
            raise QueueError(f"Cannot use {path} as a ukue file: {error}. {self.done}") from error
        left = f" {counted(running, 'running job')} left in place." if running else ""
        values = {f"{options['direction']}ed": self.moved, "running": running}
        self.say(self.summary + left, **values, problems=sorted(self.problems))
        if self.problems:
            raise CommandError("Some jobs could not be moved.", returncode=NOT_DONE)

    @property
    def summary(self) -> str:
        return f"{counted(self.moved)} {self.options['direction']}ed."

    def _follow(self, path: Path, alias: str) -> None:
        try:
            self._run_pass(path, alias)
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                raise
            self.warn(f"{path} is locked by another program. Retrying.")
        time.sleep(POLL_INTERVAL)

    def _run_pass(self, path: Path, alias: str) -> int:
        """Run one pass; return the number of jobs that stay because they are running."""
        if refusal := table_version.guard(alias):
            raise QueueError(refusal)
        direction = self.options["direction"]
        # Reopened for each pass: jobs written to a file that was moved or deleted would be lost.
        with open_file(path, create=direction == "export") as file:
            transfer = TRANSFERS[direction](file, alias, self.options["queue"])
            self._move(transfer)
        return transfer.running

    def _move(self, transfer: Import | Export) -> None:
        with self.progress(self.moved + transfer.total) as show, interruptions_late() as stopped:
            for count in transfer.run():
                self.moved += count
                self.done = self.summary
                show(self.moved)
                # With DEBUG, Django would keep every statement, payloads included.
                reset_queries()
                if stopped():
                    break
        for problem in transfer.problems:
            if problem not in self.problems:
                self.problems.add(problem)
                self.warn(in_a_line(problem))
        if stopped():
            raise KeyboardInterrupt
