"""nobroker dlq: list, requeue or delete dead letters."""

from __future__ import annotations

from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
from django_nobroker.arguments import seconds_of
from django_nobroker.management.base import Verb
from django_nobroker.management.database import BAD_USAGE
from django_nobroker.management.selecting import (
    add_filters,
    add_limit,
    add_yes,
    select,
    warn_of_unknown,
)
from django_nobroker.models import JobQuerySet, State
from django_nobroker.reports import dead, selection

HEADER = ("id", "queue", "task", "attempts", "finished at", "job id", "error")
BY_ERROR = ("jobs", "queue", "task", "first", "last", "newest", "error class")


class Command(Verb):
    """Select dead letters; print, requeue or delete them."""

    help = (
        "Lists dead letters, the newest first, or requeues or deletes them. They are jobs that "
        "failed for good. Without an ID, --requeue and --discard take all that match -q, --task "
        "and --error."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        deeds = parser.add_mutually_exclusive_group()
        deeds.add_argument("--by-error", action="store_true", help="Count them by error instead.")
        deeds.add_argument("--requeue", nargs="*", metavar="ID", help="Run these again.")
        deeds.add_argument("--discard", nargs="*", metavar="ID", help="Delete these.")
        add_filters(parser)
        add(
            "--spread",
            type=float,
            metavar="SECONDS",
            help="Spread what --requeue runs over this time. Default: all are due at once.",
        )
        add_limit(parser, "dead letters")
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        if options["spread"] is not None and options["requeue"] is None:
            raise CommandError("--spread is for --requeue.", returncode=BAD_USAGE)
        warn_of_unknown(self, alias, options["queue"])
        letters = select(alias, options, state=State.DEAD)
        if options["requeue"] is not None:
            spread = seconds_of(options["spread"] or 0.0, "--spread", at_least=0.0)
            requeue = partial(transitions.requeue, spread=spread)
            letters = self._chosen(letters, options["requeue"])
            self.change_all(letters, requeue, "Requeue {}?", "requeued", "dead letter")
        elif options["discard"] is not None:
            letters = self._chosen(letters, options["discard"])
            question = "Delete {}, with payload and history?"
            self.change_all(letters, transitions.delete, question, "discarded", "dead letter")
        elif options["by_error"]:
            self.print_table(BY_ERROR, dead.by_error(letters), "There are no dead letters.")
        else:
            rows = selection.listed(letters, options["limit"])
            self.print_table(HEADER, rows, "There are no dead letters.")

    def _chosen(self, letters: JobQuerySet, names: list[str]) -> JobQuerySet:
        if not names:
            return letters
        return letters.filter(pk__in=selection.named(letters.db, names, self.options["queue"]))
