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
        "Lists queued jobs whose task was removed or no longer accepts their arguments. Run "
        "it with the new code before deploying. Exits with code 1 if it finds any."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_database(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if not tasks.can_run():
            raise CommandError(tasks.INSTALL_BACKPORT, returncode=BAD_USAGE)
        alias = sql.database(options["database"])
        # This runs before the deploy, so the new migrations may not be applied yet.
        require_database(alias, newest=False)
        jobs = 0
        for found in readiness.unrunnable(alias):
            jobs += found.count
            self.stdout.write(
                f"{found.task} in queue {found.queue}: {found.count} job(s), starting with job "
                f"{found.first}. {found.reason}"
            )
        if jobs:
            raise CommandError(
                f"{jobs} queued job(s) cannot run on this release. Keep the old name or "
                "signature until they are done.",
                returncode=FOUND,
            )
        self.stdout.write("This release can run all queued tasks.")
