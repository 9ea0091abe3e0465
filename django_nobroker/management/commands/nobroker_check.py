"""manage.py nobroker_check: before a deploy, list queued jobs that this release cannot run."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_nobroker import sql, tasks
from django_nobroker.management.database import BAD_USAGE, add_database, require_database
from django_nobroker.reports import readiness

FOUND = 1


class Command(BaseCommand):
    """Parse, check, render."""

    help = (
        "Lists queued jobs whose task is gone from this release, or whose arguments no longer fit "
        "it. Run it with the new code on the old queue, before the deploy. Exit code 1 if any."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_database(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if not tasks.SUPPORTED:
            raise CommandError(tasks.INSTALL_BACKPORT, returncode=BAD_USAGE)
        alias = sql.database(options["database"])
        # This runs before the deploy, so the new migrations may not be applied yet.
        require_database(alias, newest=False)
        jobs = 0
        for found in readiness.unrunnable(alias):
            jobs += found.count
            self.stdout.write(
                f"{found.task} in queue {found.queue}: {found.count} job(s), the first is "
                f"{found.first}. {found.reason}"
            )
        if jobs:
            raise CommandError(
                f"{jobs} queued job(s) could not be run by this release: keep the old name or "
                "signature until they are done.",
                returncode=FOUND,
            )
        self.stdout.write("Every queued task can be run by this release.")
