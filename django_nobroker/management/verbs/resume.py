"""nobroker resume: let workers start the jobs of a paused queue again."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import conf, transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import warn_of_unknown


class Command(Verb):
    """Resume each queue."""

    help = "Resumes paused queues."

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="+", metavar="QUEUE", help="The queues to resume.")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        names = [conf.checked_queue_name(name) for name in options["queues"]]
        warn_of_unknown(self, alias, *names)
        resumed = [name for name in names if transitions.resume(alias, name)]
        others = [name for name in names if name not in resumed]
        told = [f"Resumed {', '.join(resumed)}."] if resumed else []
        told += [f"Not paused: {', '.join(others)}."] if others else []
        self.say(" ".join(told), resumed=resumed, not_paused=others)
