"""nobroker cancel: keep jobs from running."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import (
    add_filters,
    add_yes,
    change_batch,
    chosen_jobs,
    whole_batch,
)
from django_nobroker.models import UNFINISHED, Batch


class Command(Verb):
    """Select, ask, cancel."""

    help = (
        "Cancels waiting or running jobs by ID, key or filter. A running async job is stopped "
        "when its lease is next renewed. A running synchronous job finishes, but its result "
        "is discarded. With --batch alone, the jobs that wait for the batch are cancelled too."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        if batch := whole_batch(alias, options):
            question = "Cancel the batch {} and all jobs that wait for it?"
            change_batch(self, batch, Batch.cancel, question, "cancelled")
            return
        jobs = chosen_jobs(self, alias, options)
        waiting = jobs.filter(state__in=UNFINISHED)
        self.change_all(waiting, transitions.cancel, "Cancel {}?", "cancelled", "job")
