"""nobroker send: give a job the message that it waits for."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_nobroker.calls.messages import checked_name
from django_nobroker.exceptions import SerializationError
from django_nobroker.management.base import NOT_DONE, Verb
from django_nobroker.models import Job
from django_nobroker.reports.jobs import steps
from django_nobroker.reports.search import selection
from django_nobroker.transitions import messages
from django_nobroker.values import payloads
from django_nobroker.values.failures import in_a_line


class Command(Verb):
    """Find, validate, send."""

    help = (
        "Sends a message to a job, which reads it with job.receive(). Exits with 1 if the job is "
        "done or cancelled, or already has a message of that name and --replace is not given."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("id", metavar="ID", help="The job's ID or key.")
        parser.add_argument("name", metavar="NAME", help="The name of the message.")
        parser.add_argument(
            "value",
            nargs="?",
            default="null",
            metavar="JSON",
            help="Its value. Put a string in double quotes. Default: null.",
        )
        parser.add_argument(
            "--replace",
            action="store_true",
            help="Correct the message that a dead, cancelled or retrying job already has.",
        )
        parser.add_argument("-q", "--queue", help="The queue to look in, if the key is ambiguous.")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        name = checked_name(options["name"])
        try:
            value = payloads.decode(options["value"], lambda: "The value")
        except SerializationError as error:
            hint = """Write true, false, or text in double quotes, such as '"yes"'."""
            raise SerializationError(f"{error} {hint}") from None
        text = payloads.encode(value, "The value")
        [pk] = selection.named(alias, [options["id"]], options["queue"])
        job = Job.objects.using(alias).get(pk=pk).survivor()
        reached = messages.send(alias, [job.pk], name, text, replace=options["replace"])
        state = next(iter(reached.values()), None)
        outcome = in_a_line(steps.outcome_of_send(job, name, state, "--replace"))
        if state is None:
            raise CommandError(outcome, returncode=NOT_DONE)
        self.say(outcome, id=job.pk, name=name, state=state)
