"""nobroker cancel: keep jobs from running."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.database import BAD_USAGE
from django_nobroker.management.selecting import (
    add_filters,
    add_yes,
    select,
    warn_of_unknown,
)
from django_nobroker.models import UNFINISHED
from django_nobroker.reports import selection


class Command(Verb):
    """Select, ask, cancel."""

    help = (
        "Cancels waiting or running jobs by ID, key or filter. A running async job is stopped "
        "when its lease is next renewed. A running synchronous job finishes, but its result "
        "is discarded."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        names = options["jobs"]
        if not names and all(options[name] is None for name in ("queue", "task", "error")):
            raise CommandError("Specify job IDs, keys or filters.", returncode=BAD_USAGE)
        warn_of_unknown(self, alias, options["queue"])
        jobs = select(alias, options)
        if names:
            jobs = jobs.filter(pk__in=selection.named(alias, names, options["queue"]))
        waiting = jobs.filter(state__in=UNFINISHED)
        self.change_all(waiting, transitions.cancel, "Cancel {}?", "cancelled", "job")
