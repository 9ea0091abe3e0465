"""manage.py nobroker_bench: measure the queue on the project's own database server."""

from __future__ import annotations

import json
import os
from argparse import ArgumentParser
from dataclasses import replace
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.utils.connection import ConnectionDoesNotExist

from django_nobroker import sql
from django_nobroker.exceptions import QueueError
from django_nobroker.management.bench import errors, report
from django_nobroker.management.bench.plan import FULL, MEASUREMENTS, QUICK, Sizes
from django_nobroker.management.bench.report import Progress
from django_nobroker.management.bench.rounds import Results, run
from django_nobroker.management.database import BAD_USAGE, NO_DATABASE
from django_nobroker.values.arguments import whole_number

# By shell convention, the exit code after a signal is 128 + its number.
SIGNALLED = 128
SIZES = ("rounds", "jobs", "rows", "snapshot_jobs", "memory_jobs")


class Command(BaseCommand):
    """Parse, measure, render."""

    help = (
        "Measures how fast the project's database server runs jobs, compared with bare SQL. It "
        "creates a temporary database and drops it afterwards. The project's jobs are not "
        "touched."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add(
            "--database",
            metavar="ALIAS",
            help="The alias of the database whose server is measured. Default: the one that holds "
            "the jobs.",
        )
        add("--json", action="store_true", help="Print all figures as JSON instead of a table.")
        add(
            "--quick",
            action="store_true",
            help="Run once with fewer jobs. Takes about a minute instead of ten.",
        )
        for name, told in (
            ("rounds", "Measure everything N times."),
            ("jobs", "Jobs to run in each throughput measurement."),
            ("rows", "Extra jobs of each kind for the growth measurement."),
            ("snapshot_jobs", "Jobs to run in the snapshot measurement."),
            ("memory_jobs", "Jobs to run before measuring the worker's memory."),
        ):
            usual, quick = getattr(FULL, name), getattr(QUICK, name)
            add(
                f"--{name.replace('_', '-')}",
                type=int,
                metavar="N",
                help=f"{told} Default: {usual}, with --quick {quick}.",
            )
        add(
            "--only",
            nargs="+",
            choices=MEASUREMENTS,
            metavar="NAME",
            help=f"Measurements to run. Choices: {', '.join(MEASUREMENTS)}.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not hasattr(os, "fork"):
            raise CommandError("nobroker_bench does not run on Windows.", returncode=BAD_USAGE)
        sizes = self._sizes(options)
        names = [name for name in MEASUREMENTS if name in (options["only"] or MEASUREMENTS)]
        progress = Progress(self._write_stderr, is_terminal=self.stderr.isatty())
        try:
            results = self._found(options["database"], sizes, names, progress)
        finally:
            progress.end()
        if options["json"]:
            given = {"quick": options["quick"], "only": names}
            self.stdout.write(json.dumps(report.document(results, sizes, given), indent=2))
        else:
            self.stdout.write(report.table(results, sizes))

    def _found(
        self, using: str | None, sizes: Sizes, names: list[str], progress: Progress
    ) -> Results:
        try:
            return run(sql.database(using), sizes, names, progress.tell)
        except (errors.Refused, ConnectionDoesNotExist, ImproperlyConfigured) as error:
            raise CommandError(str(error), returncode=BAD_USAGE) from error
        except errors.Unreachable as error:
            raise CommandError(str(error), returncode=NO_DATABASE) from error
        except errors.Interrupted as error:
            raise CommandError(str(error), returncode=SIGNALLED + error.number) from error
        except errors.BenchError as error:
            raise CommandError(str(error)) from error

    def _sizes(self, options: dict[str, Any]) -> Sizes:
        sizes = QUICK if options["quick"] else FULL
        given = {name: options[name] for name in SIZES if options[name] is not None}
        try:
            for name, value in given.items():
                whole_number(value, name, least=1)
        except QueueError as error:
            raise CommandError(str(error), returncode=BAD_USAGE) from error
        if "rounds" in given:
            given["drain_rounds"] = given["rounds"]
        return replace(sizes, **given)

    def _write_stderr(self, text: str) -> None:
        self.stderr.write(text, lambda plain: plain, ending="")
        self.stderr.flush()
