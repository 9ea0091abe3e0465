"""nobroker cancel: keep jobs from running."""

from __future__ import annotations

from argparse import ArgumentParser
from functools import partial
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.selecting import (
    add_filters,
    add_state,
    add_yes,
    change_batch,
    chosen_jobs,
    whole_batch,
)
from django_nobroker.management.undoing import Cancellation
from django_nobroker.models import UNFINISHED
from django_nobroker.transitions import termination


class Command(Verb):
    """Select, ask, cancel."""

    help = (
        "Cancels waiting or running jobs by ID, key or filter. Without --terminate, a running "
        "synchronous job finishes, but its result is discarded. With --batch alone, the jobs that "
        "are after the batch are cancelled too. After a cancellation by filters, it prints the "
        "command that undoes it."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        parser.add_argument(
            "--terminate", action="store_true", help="Also stop running jobs, as a time limit does."
        )
        add_state(parser)
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        cancellation = Cancellation(self, alias)
        try:
            self._cancel(alias, options, cancellation)
        finally:
            # After Ctrl-C or an error, some of the jobs may already be cancelled.
            cancellation.print_undo()

    def _cancel(self, alias: str, options: dict[str, Any], cancellation: Cancellation) -> None:
        terminate = options["terminate"]
        if batch := whole_batch(alias, options):
            question = (
                "Cancel the batch {} and all jobs that join it or need it to succeed? Jobs that "
                "wait with after_ended will run."
            )
            change = partial(cancellation.timed, transitions.batches.cancel, terminate=terminate)
            change_batch(self, batch, change, question, "cancelled")
            return
        jobs = chosen_jobs(self, alias, options, state=options["state"])
        unfinished = jobs.filter(state__in=UNFINISHED)
        # A job that was cancelled without this option may still be running.
        if terminate and options["jobs"] and (count := termination.request(jobs)):
            text = f"Asked workers to stop {counted(count, 'cancelled job')}."
            if not unfinished.exists():
                self.say(text, cancelled=0)
                return
            self.warn(text)
        cancel = partial(cancellation.timed, transitions.cancel, terminate=terminate)
        self.change_all(unfinished, cancel, "Cancel {}?", "cancelled", "job")
