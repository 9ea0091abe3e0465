"""nobroker dlq: list, requeue or delete dead letters."""

from __future__ import annotations

from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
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
from django_nobroker.values.arguments import seconds_of

HEADER = ("id", "queue", "task", "attempts", "finished at", "key", "error")
BY_ERROR = ("jobs", "queue", "task", "first", "last", "newest", "error class", "error message")


class Command(Verb):
    """Select dead letters; print, requeue or delete them."""

    help = (
        "Lists, requeues or deletes dead letters (jobs that failed permanently). Without IDs, "
        "--requeue and --discard apply to every job that matches -q, --task and --error."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        actions = parser.add_mutually_exclusive_group()
        actions.add_argument(
            "--by-error", action="store_true", help="Show counts grouped by error."
        )
        actions.add_argument("--requeue", nargs="*", metavar="ID", help="Run these jobs again.")
        actions.add_argument("--discard", nargs="*", metavar="ID", help="Delete these jobs.")
        add_filters(parser)
        add(
            "--spread",
            type=float,
            metavar="SECONDS",
            help="Spread requeued jobs over this period. By default, all are due immediately.",
        )
        add_limit(parser, "dead letters")
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        if options["spread"] is not None and options["requeue"] is None:
            raise CommandError("--spread requires --requeue.", returncode=BAD_USAGE)
        warn_of_unknown(self, alias, options["queue"])
        letters = select(alias, options, state=State.DEAD)
        if options["requeue"] is not None:
            spread = seconds_of(options["spread"] or 0.0, "--spread", at_least=0.0)
            requeue = partial(transitions.requeue, spread=spread)
            letters = self._chosen(letters, options["requeue"])
            self.change_all(letters, requeue, "Requeue {}?", "requeued", "dead letter")
        elif options["discard"] is not None:
            letters = self._chosen(letters, options["discard"])
            question = "Delete {}, including payloads and history?"
            self.change_all(letters, transitions.delete, question, "discarded", "dead letter")
        elif options["by_error"]:
            self.print_table(BY_ERROR, dead.by_error(letters), "There are no dead letters.", noted)
        else:
            rows = selection.listed(letters, options["limit"])
            self.print_table(HEADER, rows, "There are no dead letters.", display)

    def _chosen(self, letters: JobQuerySet, names: list[str]) -> JobQuerySet:
        if not names:
            return letters
        return letters.filter(pk__in=selection.named(letters.db, names, self.options["queue"]))


def display(row: dict[str, Any]) -> dict[str, Any]:
    """Return the cells that differ from the JSON output."""
    error = ": ".join(filter(None, [row["error"], noted(row)["error_message"]]))
    return {"key": row["job_id"], "error": error}


def noted(row: dict[str, Any]) -> dict[str, Any]:
    """Return the error message, after a short form of its note: long cells are cut at the end."""
    prefix = "(after a lost lease) " if row["error_note"] else ""
    return {"error_message": f"{prefix}{row['error_message']}".strip()}
