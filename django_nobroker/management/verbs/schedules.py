"""nobroker schedules: list the periodic jobs, or run one now."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError

from django_nobroker.management.base import NOT_DONE, Verb
from django_nobroker.models import Job, Schedule
from django_nobroker.reports import schedules
from django_nobroker.tasks.databases import job_databases
from django_nobroker.tasks.periodic import wanted
from django_nobroker.transitions import periodic
from django_nobroker.values.recurrence import checked_name

HEADER = ("name", "when", "next at", "last at", "last state", "skipped", "paused at")


class Command(Verb):
    """List the periodic jobs, or enqueue one."""

    help = "Lists periodic jobs with their next run, last run and skipped runs, or runs one now."
    picks_databases = True

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--run",
            metavar="NAME",
            help="Enqueue this periodic job now. Its schedule is unchanged.",
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        aliases = [alias] if options["database"] else job_databases()
        if options["run"] is not None:
            job = self._enqueue(aliases, checked_name(options["run"]))
            self.say(f"Enqueued job {job.pk} in queue {job.queue}.", id=job.pk, queue=job.queue)
            return
        stored = [one for each in aliases for one in schedules.schedules(each)]
        pending = [one for each in aliases for one in schedules.pending(each)]
        rows = sorted(map(asdict, stored + pending), key=lambda row: row["name"])
        self.print_table(HEADER, rows, "There are no periodic jobs.", display)
        if pending:
            names = ", ".join(one.name for one in pending)
            self.warn(f"Not scheduled until a worker starts with these settings: {names}.")
        for problem in wanted().problems:
            self.warn(problem)

    def _enqueue(self, aliases: list[str], name: str) -> Job:
        for alias in aliases:
            if job := periodic.run_now(alias, name):
                return job
            if stored := Schedule.objects.using(alias).filter(pk=name).first():
                raise CommandError(
                    f"Nothing was enqueued: job {stored.last_job}, the last run of {name!r}, is "
                    "unfinished. Wait for it, or cancel it.",
                    returncode=NOT_DONE,
                )
            setting = wanted(alias)
            if setting.schedules.get(name):
                return periodic.run_unsaved(alias, Schedule(name=name, **setting.definition(name)))
        raise CommandError(
            f"There is no periodic job {name!r:.150}. List them with manage.py nobroker schedules.",
            returncode=NOT_DONE,
        )


def display(row: dict[str, Any]) -> dict[str, Any]:
    """Return the cells that differ from the JSON output."""
    cells = {"last_state": row["last_status"]}
    if row["is_finished"]:
        cells["next_at"] = "finished"
    return cells
