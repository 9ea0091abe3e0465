"""nobroker pause: stop workers from starting a queue's jobs."""

from __future__ import annotations

import getpass
from argparse import ArgumentParser
from typing import Any

from django_nobroker import conf, transitions
from django_nobroker.management.base import Verb
from django_nobroker.management.selecting import warn_of_unknown


class Command(Verb):
    """Pause each queue."""

    help = (
        "Pauses queues. Running jobs finish and new jobs can still be enqueued, but no job "
        "starts until the queue is resumed."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="+", metavar="QUEUE", help="The queues to pause.")

    def run(self, alias: str, options: dict[str, Any]) -> None:
        names = [conf.checked_queue_name(name) for name in options["queues"]]
        warn_of_unknown(self, alias, *names)
        paused = [name for name in names if transitions.pause(alias, name, by=user())]
        before = [name for name in names if name not in paused]
        told = [f"Paused {', '.join(paused)}."] if paused else []
        told += [f"Already paused: {', '.join(before)}."] if before else []
        self.say(" ".join(told), paused=paused, paused_before=before)


def user() -> str:
    """Return the OS user name, or "" if there is none, as in some containers."""
    try:
        return getpass.getuser()[:190]
    except (ImportError, KeyError, OSError):
        return ""
