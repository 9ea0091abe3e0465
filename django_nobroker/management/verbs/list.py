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
from django_nobroker.reports.selection import has_more, listed

HEADER = ("id", "state", "queue", "task", "arguments", "attempts", "created at", "key", "error")


class Command(Verb):
    """Select, print."""

    help = (
        "Lists jobs, newest first. With --state done, dead or cancelled, they are ordered by "
        "finish time."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        add_state(parser)
        add_filters(parser)
        add_limit(parser, "jobs")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        warn_of_unknown(self, alias, options["queue"])
        jobs = select(self, alias, options, state=options["state"])
        self.print_table(HEADER, listed(jobs, options["limit"]), "No jobs match.", display)
        if has_more(jobs, options["limit"]):
            self.warn_of_more("jobs")


def display(row: dict[str, Any]) -> dict[str, Any]:
    """Return the cells that differ from the JSON output."""
    state = f"awaiting {row['awaits']}" if row["awaits"] else row["status"]
    return {"state": state, "key": row["job_id"]}
