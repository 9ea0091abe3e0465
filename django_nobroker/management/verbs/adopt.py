"""nobroker adopt: let workers run jobs in a database that came from another environment."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.db.models import Count

from django_nobroker import conf, formats, transitions
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.selecting import add_yes
from django_nobroker.models import UNFINISHED, Job


class Command(Verb):
    """List unfinished jobs, confirm, cancel them, and record the new environment."""

    help = (
        "Lets workers run jobs in a database that was copied from another ENVIRONMENT. First it "
        "cancels all jobs that wait or run there, unless --keep is given."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--keep", action="store_true", help="Keep these jobs: workers will run them here too."
        )
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        environment, before = conf.current().environment, formats.owners(alias)
        whose = environment or "no environment"
        if before == formats.own():
            self.say(
                f"The database {alias!r} belongs to {whose} already: nothing was changed.",
                environment=environment,
                before=before,
                cancelled=0,
            )
            return
        jobs = Job.objects.using(alias).filter(state__in=UNFINISHED)
        total = jobs.count()
        if not options["json"]:
            queues: Any = jobs.order_by("queue").values("queue").annotate(jobs=Count("pk"))
            self.print_table(("queue", "jobs"), queues, "No job waits.")
        deed = "Keep" if options["keep"] else "Cancel"
        self.ask(
            f"{deed} {counted(total)}, and have the database {alias!r} belong to {whose}, not to "
            f"{' and '.join(before) or 'no environment'}?"
        )
        cancelled, told = 0, ""
        if not options["keep"]:
            cancelled = self.change(jobs, transitions.cancel, total, "cancelled", "job")
            transitions.periodic.skip_missed(alias)
            told = f"{counted(cancelled)} cancelled. "
        formats.adopt(alias)
        self.say(
            f"{told}The database {alias!r} belongs to {whose}, whose workers run jobs.",
            environment=environment,
            before=before,
            cancelled=cancelled,
        )
