"""nobroker workers: list workers and their job counts."""

from __future__ import annotations

from typing import Any

from django_nobroker.management.base import Verb
from django_nobroker.reports.statistics import stats

HEADER = ("worker", "name", "state", "queues", "jobs", "concurrency", "started at", "heartbeat")


class Command(Verb):
    """Print the workers."""

    help = (
        "Lists workers and the number of jobs each has claimed. A worker is offline after 30 "
        "seconds without a heartbeat; its jobs are recovered when their leases expire."
    )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        self.print_table(HEADER, stats.workers(alias), "There are no workers.", display)


def display(row: dict[str, Any]) -> dict[str, Any]:
    """Return the cells that differ from the JSON output."""
    state = {"up": "online", "gone": "offline"}.get(row["state"], row["state"])
    if row["stopping"]:
        state = "stopping"
    queues = f"{row['queues']} ({row['weights']})" if row["weights"] else row["queues"]
    return {"state": state, "queues": queues, "jobs": row["holds"], "heartbeat": row["heard_at"]}
