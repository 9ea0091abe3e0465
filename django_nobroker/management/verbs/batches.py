"""nobroker batches: batches and their progress, the newest first."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import add_limit
from django_nobroker.reports import batches
from django_nobroker.values.keys import subject_of

HEADER = ("id", "name", "subject", "total", "pending", "done", "dead", "cancelled", "created at")


class Command(Verb):
    """Select, count, print."""

    help = "Lists batches and their progress, newest first."

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("--subject", help="Only batches with this subject.")
        add_limit(parser, "batches")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        limit = options["limit"]
        records = batches.newest(alias, limit + 1, subject=subject_of(options["subject"]))
        rows = (
            {
                "id": one.id,
                "name": one.name,
                "subject": one.subject,
                **one.progress._asdict(),
                "created_at": one.created_at,
            }
            for one in batches.summarize(alias, records[:limit])
        )
        self.print_table(HEADER, rows, "No batches match.")
        if len(records) > limit:
            self.warn_of_more("batches")
