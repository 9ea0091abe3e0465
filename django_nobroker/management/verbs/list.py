"""nobroker list: jobs, the newest first."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import (
    add_filters,
    add_limit,
    add_state,
    select,
    warn_of_unknown,
)
from django_nobroker.models import SETTLED
from django_nobroker.reports.search.selection import has_more, listed, searched
from django_nobroker.reports.task_controls import held_tasks
from django_nobroker.values.failures import in_a_line

HEADER = ("id", "state", "queue", "task", "arguments", "attempts", "created at", "key", "error")


class Command(Verb):
    """Select, print."""

    help = (
        "Lists jobs, newest first. With --state done, dead or cancelled, or with --since or "
        "--before, they are ordered by finish time."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        add_state(parser)
        add_filters(parser)
        add = parser.add_argument
        add("--search", metavar="TEXT", help="Only jobs that the admin's search finds.")
        add("--since", metavar="TIME", help="Only jobs that finished since, say, 2026-01-31T03:15.")
        add("--before", metavar="TIME", help="Only jobs that finished before this time.")
        add_limit(parser, "jobs")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        warn_of_unknown(self, alias, options["queue"])
        state, since, before = options["state"], options["since"], options["before"]
        jobs = select(self, alias, options, state=state, since=since, before=before)
        if (since or before) and state not in (None, *SETTLED):
            self.warn(f"--since and --before compare the finish time, which no {state} job has.")
        if options["search"] is not None:
            jobs = searched(jobs, options["search"], state=state, most=options["limit"] + 1)
        self.print_table(HEADER, listed(jobs, options["limit"]), "No jobs match.", display)
        if has_more(jobs, options["limit"]):
            self.warn_of_more("jobs")
        for hold in held_tasks(alias).values() if state not in SETTLED else ():
            self.warn(in_a_line(f"{hold.task}: {hold.description}"))


def display(row: dict[str, Any]) -> dict[str, Any]:
    """Return the cells that differ from the JSON output."""
    state = f"awaiting {row['awaits']}" if row["awaits"] else row["status"]
    return {"state": state, "key": row["job_id"]}
