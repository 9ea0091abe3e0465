"""nobroker adopt: let workers run jobs in a database that came from another environment."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.db.models import Count

from django_nobroker import conf, transitions
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.selecting import add_yes
from django_nobroker.models import UNFINISHED, Job, Schedule
from django_nobroker.sql import table_version
from django_nobroker.tasks.periodic import wanted


class Command(Verb):
    """List unfinished jobs, confirm, cancel them, and record the new environment."""

    help = (
        "Assigns a copied database to this ENVIRONMENT, so that workers run jobs in it. Cancels "
        "unfinished jobs and pauses periodic jobs that were created in the admin or with "
        "schedule()."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--keep",
            action="store_true",
            help="Keep unfinished jobs and leave periodic jobs active.",
        )
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        environment, before = conf.current().environment, table_version.environments(alias)
        owner = environment or "no environment"
        facts = {"environment": environment, "before": before}
        if before == table_version.own():
            text = f"The database {alias!r} already belongs to {owner}. Nothing was changed."
            self.say(text, **facts, cancelled=0)
            return
        jobs = Job.objects.using(alias).filter(state__in=UNFINISHED)
        total, cancel = self.count_for_question(jobs, transitions.cancel)
        if not options["json"]:
            queues: Any = jobs.order_by("queue").values("queue").annotate(jobs=Count("pk"))
            self.print_table(("queue", "jobs"), queues, "There are no unfinished jobs.")
        self.ask(
            f"{'Keep' if options['keep'] else 'Cancel'} {counted(total)} and reassign the database "
            f"{alias!r} from {' and '.join(before) or 'no environment'} to {owner}?"
        )
        transitions.schedule_changes.adopt(alias, wanted(alias))
        cancelled, text = 0, f"The database {alias!r} belongs to {owner}."
        if not options["keep"]:
            cancelled = self.change(jobs, cancel, total, "cancelled", "job")
            self._stop_schedules(alias)
            text = f"{counted(cancelled)} cancelled. {text}"
        table_version.adopt(alias)
        self.say(text, **facts, cancelled=cancelled)

    def _stop_schedules(self, alias: str) -> None:
        """Skip overdue slots, and pause the schedules that this environment did not define."""
        transitions.schedule_changes.skip_missed(alias)
        for schedule in Schedule.objects.using(alias).filter(from_settings=False):
            if transitions.schedule_changes.pause_schedule(
                alias, schedule.name, by="nobroker adopt"
            ):
                self.warn(f"Paused the periodic job {schedule.name!r}. Resume it in the admin.")
