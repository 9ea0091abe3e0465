"""nobroker retry: run waiting jobs now, and requeue dead or cancelled ones."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable
from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.database import BAD_USAGE
from django_nobroker.management.selecting import add_filters, add_yes, select, warn_of_unknown
from django_nobroker.models import NOT_DUE, JobQuerySet, State
from django_nobroker.reports import selection
from django_nobroker.reports.states import Status

STATES = (Status.RETRYING, Status.SCHEDULED, Status.DEAD, Status.CANCELLED)


class Command(Verb):
    """Select jobs, confirm, and make them due."""

    help = (
        "Runs scheduled or retrying jobs now, and requeues dead or cancelled ones. Requeuing "
        "resets a job's attempt count."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        parser.add_argument(
            "--state",
            choices=[state.value for state in STATES],
            help="Only jobs in this state. Defaults to retrying unless IDs are given.",
        )
        parser.add_argument(
            "--restart",
            action="store_true",
            help="Requeue dead or cancelled jobs without their checkpoints, so that they start "
            "from the beginning. Changes the default state to dead.",
        )
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        names = options["jobs"]
        if not names and all(options[name] is None for name in ("state", "queue", "task", "error")):
            raise CommandError("Specify job IDs, keys or filters.", returncode=BAD_USAGE)
        warn_of_unknown(self, alias, options["queue"])
        default = Status.DEAD if options["restart"] else Status.RETRYING
        jobs = select(alias, options, state=options["state"] or (None if names else default))
        if names:
            jobs = jobs.filter(pk__in=selection.named(alias, names, options["queue"]))
        if options["restart"]:
            ended = jobs.filter(state__in=[State.DEAD, State.CANCELLED])
            question = "Restart {} from the beginning, repeating all finished steps?"
            self.change_all(
                ended, transitions.restart, question, "restarted", "dead or cancelled job"
            )
            return
        eligible = jobs.exclude(state__in=[State.LEASED, State.DONE]).exclude(
            ~NOT_DUE, state=State.READY
        )
        self.change_all(eligible, retry, "Run {} now?", "retried", "job")


def retry(jobs: JobQuerySet, *, tell: Callable[[int], None]) -> int:
    """Make the jobs due now; return how many were changed."""
    count = transitions.run_now(jobs, tell=tell)
    return count + transitions.requeue(jobs, tell=lambda requeued: tell(count + requeued))
