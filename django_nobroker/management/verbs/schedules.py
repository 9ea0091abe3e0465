"""nobroker schedules: list the periodic jobs and their status."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from django_nobroker.management.base import Verb
from django_nobroker.reports import schedules

HEADER = ("name", "when", "next at", "last at", "last state", "skipped", "paused at")


class Command(Verb):
    """Print the periodic jobs."""

    help = (
        "Lists periodic jobs: when each runs next, how its last job went, and how many runs were "
        "skipped. The admin pauses, resumes and runs them."
    )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        rows = map(asdict, schedules.schedules(alias))
        self.print_table(HEADER, rows, "There are no periodic jobs.")
