"""nobroker skip: give up on dead jobs, so that what waits for them continues."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import add_filters, add_yes, chosen_jobs, warn_of_unwanted
from django_nobroker.models import State
from django_nobroker.reports.jobs.cancellations import revived
from django_nobroker.transitions.dependants import gates_after


class Command(Verb):
    """Select, ask, skip."""

    help = (
        "Gives up on dead jobs, and lets the jobs that wait for them continue. A cancelled job "
        "can be skipped by its ID or key."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        jobs = chosen_jobs(self, alias, options, state=None if options["jobs"] else State.DEAD)
        jobs = jobs.skippable()
        gates = gates_after(jobs.filter(state=State.CANCELLED))
        warn_of_unwanted(self, jobs.none(), revived(alias, gates, with_parents=True))
        self.change_all(jobs, transitions.skip, "Skip {}?", "skipped", "job")
