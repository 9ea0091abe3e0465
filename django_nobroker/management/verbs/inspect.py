"""nobroker inspect: what happened lately, one event a line."""

from __future__ import annotations

import json
import time
from argparse import ArgumentParser
from typing import Any

from django_nobroker.management.base import Verb, cell, plain
from django_nobroker.management.selecting import add_limit, warn_of_unknown
from django_nobroker.reports.jobs import history
from django_nobroker.reports.jobs.history import HistoryEntry
from django_nobroker.values.failures import in_a_line

# With --follow: seconds between polls, and events fetched per poll.
EVERY = 1.0
AGAIN = 500


class Command(Verb):
    """Print the latest events; with --follow, poll for new ones."""

    help = (
        "Prints recent job events, oldest first. The events are enqueued, started, failed, "
        "done, dead and cancelled. With --json, each line is a JSON object."
    )
    done = ""

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("-q", "--queue", help="Only jobs in this queue.")
        add_limit(parser, "events")
        parser.add_argument(
            "-f", "--follow", action="store_true", help="Keep printing new events until Ctrl-C."
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        warn_of_unknown(self, alias, options["queue"])
        found = history.latest(alias, max(options["limit"] + 1, AGAIN), options["queue"])
        self._print(found[-options["limit"] :])
        if len(found) > options["limit"] and not options["follow"]:
            self.warn_of_more("events")
        seen = set(found)
        while options["follow"]:
            time.sleep(EVERY)
            # Skip old events that re-enter the window when newer ones are deleted.
            since = found[0].at if len(found) >= AGAIN else None
            found = history.latest(alias, AGAIN, options["queue"])
            # Transactions may commit out of timestamp order.
            new = [event for event in found if event not in seen]
            self._print([event for event in new if since is None or event.at >= since])
            seen = set(found)

    def _print(self, found: list[HistoryEntry]) -> None:
        for event in found:
            if self.options["json"]:
                self.stdout.write(json.dumps(event._asdict(), default=plain))
                continue
            name = history.label(event.event)
            about = (event.queue, event.task, event.worker, event.error_class)
            text = f"{cell(event.at)}  {name:<9}  {event.id}  {'  '.join(filter(None, about))}"
            self.stdout.write(in_a_line(text), self.colour(event.event))
        self.stdout.flush()
