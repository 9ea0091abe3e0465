"""nobroker retry: run waiting jobs now, and requeue dead or cancelled ones."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable
from functools import partial
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.selecting import (
    add_filters,
    add_yes,
    change_batch,
    chosen_jobs,
    ended_by_now,
    whole_batch,
)
from django_nobroker.models import NOT_DUE, JobQuerySet, State
from django_nobroker.reports.jobs.states import Status
from django_nobroker.transitions import batches
from django_nobroker.transitions.operate import cancelled_while_scheduled

STATES = (Status.RETRYING, Status.SCHEDULED, Status.DEAD, Status.CANCELLED)


class Command(Verb):
    """Select jobs, confirm, and make them due."""

    help = (
        "Runs scheduled or retrying jobs now, and requeues dead or cancelled ones. Requeuing "
        "resets a job's attempt count. With --batch alone, retries the batch's dead members and "
        "the dependants that were cancelled because of a member."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("jobs", nargs="*", metavar="ID", help="Job IDs or keys.")
        parser.add_argument(
            "--state",
            choices=[state.value for state in STATES],
            help="Only jobs in this state. Defaults to retrying unless IDs are given.",
        )
        how = parser.add_mutually_exclusive_group()
        how.add_argument(
            "--again",
            action="store_true",
            help="Run done jobs again, from the beginning. Changes the default state to done.",
        )
        how.add_argument(
            "--restart",
            action="store_true",
            help="Requeue dead or cancelled jobs without their checkpoints, so that they start "
            "from the beginning. Changes the default state to dead.",
        )
        how.add_argument(
            "--keep-times",
            action="store_true",
            help="Undo a cancellation: jobs that were scheduled go back to their times, and "
            "waiting jobs are left alone. Changes the default state to cancelled.",
        )
        add_filters(parser)
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        is_special = options["restart"] or options["again"] or options["keep_times"]
        if not is_special and (batch := whole_batch(alias, options)):
            question = "Retry the dead members of the batch {}, and its cancelled dependants?"
            change = partial(batches.retry, only=ended_by_now(batch.jobs, options))
            change_batch(self, batch, change, question, "retried")
            return
        state = options["state"] or (None if options["jobs"] else _default_state(options))
        jobs = chosen_jobs(self, alias, options, state=state)
        if options["again"]:
            question = "Run {} again, from the beginning?"
            done = jobs.filter(state=State.DONE)
            self.change_all(done, transitions.rerun, question, "retried", "done job")
            return
        ended = jobs.filter(state__in=[State.DEAD, State.CANCELLED])
        if not options["keep_times"] and (early := cancelled_while_scheduled(jobs).count()):
            self.warn(
                f"{counted(early, 'cancelled job')} {'is' if early == 1 else 'are'} not due yet, "
                "but will run now. To restore scheduled times instead, use --keep-times."
            )
        if options["restart"]:
            question = "Restart {} from the beginning, repeating all finished steps?"
            self.change_all(
                ended, transitions.restart, question, "restarted", "dead or cancelled job"
            )
        elif options["keep_times"]:
            requeue = partial(transitions.requeue, keep_times=True)
            self._retry(ended, requeue, "Requeue {}, keeping scheduled times?")
        else:
            eligible = jobs.exclude(state__in=[State.LEASED, State.DONE])
            self._retry(eligible.exclude(~NOT_DUE, state=State.READY), retry, "Run {} now?")

    def _retry(self, eligible: JobQuerySet, change: Callable[..., int], question: str) -> None:
        self.change_all(eligible, change, question, "retried", "job")
        if left := eligible.filter(state=State.CANCELLED, gated=True).count():
            self.warn(
                f"Left out {counted(left)} waiting for a cancelled job. Retry or skip that job "
                "first."
            )


def _default_state(options: dict[str, Any]) -> str:
    if options["again"]:
        return Status.DONE
    if options["keep_times"]:
        return Status.CANCELLED
    return Status.DEAD if options["restart"] else Status.RETRYING


def retry(jobs: JobQuerySet, *, on_progress: Callable[[int], None]) -> int:
    """Make the jobs due now; return how many were changed."""
    count = transitions.run_now(jobs, on_progress=on_progress)
    return count + transitions.requeue(
        jobs, on_progress=lambda requeued: on_progress(count + requeued)
    )
