"""nobroker compact: delete finished jobs, and return their space to the database."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import add_yes, ended_by_now, warn_of_unknown
from django_nobroker.reports.search import selection


class Command(Verb):
    """Confirm, delete, report the space reclaimed."""

    help = (
        "Deletes done and cancelled jobs and reclaims their disk space. Workers delete these "
        "jobs automatically after KEEP_DONE. Dead letters are kept."
    )
    done = "Some done or cancelled jobs may have been deleted."

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("-q", "--queue", help="Only jobs in this queue.")
        add_yes(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        warn_of_unknown(self, alias, options["queue"])
        jobs = selection.select(alias, queue=options["queue"])
        ended = jobs.filter(ended_by_now(jobs, options))
        where = f" in queue {options['queue']}" if options["queue"] else ""
        self.ask(
            "A deleted job's job_id no longer prevents a duplicate, so its work can run twice. "
            "For one task, use `nobroker purge QUEUE --task PATH --state done`.\n"
            f"Delete all done and cancelled jobs{where}, with their results?"
        )
        result = transitions.compact(alias, ended)
        kept = jobs.count()
        before, after = result.bytes_before, result.bytes_after
        size = "compacted"
        if before and after is not None:
            share = max(0, round(100 * (before - after) / before))
            size = f"compacted {before} -> {after} bytes ({share}% reclaimed)"
        self.say(
            f"{size}, kept {kept} jobs, dropped {result.removed} finished",
            bytes_before=before,
            bytes_after=after,
            kept=kept,
            dropped=result.removed,
        )
