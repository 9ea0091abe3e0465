"""nobroker throttle: limit how many jobs of one task run at once."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.controlling import ControlVerb, user


class Command(ControlVerb):
    """Throttle a task."""

    help = (
        "Limits how many jobs of one task run at once. The limit applies to all workers together "
        "until the task is resumed, and it ends a pause."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        self.add_task(parser, required=True)
        parser.add_argument("count", type=int, metavar="COUNT", help="The most jobs at once.")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        task, count = options["task"], options["count"]
        self.change_task(alias, lambda one: transitions.throttle_task(one, task, count, by=user()))
        text = f"Throttled the task {task} to {count:,} at a time."
        self.say(text, throttled=[task], count=count)
