"""manage.py nobroker_stats: what is in each queue, and what keeps it from running."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from datetime import UTC, datetime
from typing import Any

from django.core.management.base import BaseCommand
from django.db import DatabaseError
from django.utils.connection import ConnectionDoesNotExist

from django_nobroker import sql
from django_nobroker.management.database import add_database, require_database
from django_nobroker.management.tables import layout
from django_nobroker.models import QueueControl
from django_nobroker.reports import stats
from django_nobroker.reports.states import Status, counts_by_queue
from django_nobroker.reports.stats import QueueReport, QueueWaitReason

HEADER = ("queue", *Status.values, "total", "waiting", "notes")


class Command(BaseCommand):
    """Parse, count, render."""

    help = "Shows job counts by queue and state, and anything that keeps jobs from running."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add_database(parser)
        parser.add_argument("--json", action="store_true", help="Print JSON instead of text.")

    def handle(self, *args: Any, **options: Any) -> None:
        alias = sql.database(options["database"])
        try:
            self._report(alias, is_json=options["json"])
        except (DatabaseError, ConnectionDoesNotExist):
            require_database(alias)
            raise

    def _report(self, alias: str, *, is_json: bool) -> None:
        paused = set(QueueControl.objects.using(alias).values_list("queue", flat=True))
        waiting = stats.waiting(alias)
        notes = stats.hindrances(alias, waiting, paused)
        if is_json:
            reports = [as_dict(one, notes.get(one.queue, [])) for one in stats.report(alias)]
            self.stdout.write(json.dumps(reports))
            return
        rows = [
            as_row(queue, counts, waiting.get(queue, stats.Waiting()).seconds, notes.get(queue, []))
            for queue, counts in sorted(counts_by_queue(alias).items())
        ]
        self.stdout.write("\n".join(layout([HEADER, *rows])) if rows else "There are no jobs.")


def waiting_seconds(report: QueueReport) -> float | None:
    """Return for how many seconds the first due job of a queue has been waiting."""
    if report.waiting_since is None:
        return None
    return max(0.0, (datetime.now(UTC) - report.waiting_since).total_seconds())


def as_row(
    queue: str, counts: dict[str, int], waited: float | None, notes: list[QueueWaitReason]
) -> tuple[str, ...]:
    """Return the cells of a queue's line."""
    numbers = [*(counts[status] for status in Status), sum(counts.values())]
    wait = "" if waited is None else f"{waited:.0f} s"
    return (queue, *map(str, numbers), wait, "; ".join(note.value for note in notes))


def as_dict(report: QueueReport, notes: list[QueueWaitReason]) -> dict[str, Any]:
    """Return a queue's line for JSON."""
    return {
        "queue": report.queue,
        **report.stats._asdict(),
        # The same as `ready`, under the name that `list --state` has for it.
        "due": report.stats.ready,
        "waiting_seconds": waiting_seconds(report),
        "paused": report.paused,
        "notes": [note.value for note in notes],
    }
