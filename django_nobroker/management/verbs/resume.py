"""nobroker resume: let workers start the jobs of paused queues, or of one task, again."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.management.controlling import ControlVerb, mistaken_tasks
from django_nobroker.management.selecting import warn_of_unknown


class Command(ControlVerb):
    """Resume each queue, or a task."""

    help = "Resumes paused queues, or a task that is paused or throttled."

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", metavar="QUEUE", help="The queues to resume.")
        self.add_task(parser)

    def run(self, alias: str, options: dict[str, Any]) -> None:
        task = options["task"]
        if names := self.queues():
            self._resume_queues(alias, names)
        elif any(self.change_task(alias, lambda one: transitions.resume_task(one, task))):
            self.say(f"Resumed the task {task}.", resumed=[task], not_paused=[])
        else:
            self.say(f"The task {task} is not paused or throttled.", resumed=[], not_paused=[task])

    def _resume_queues(self, alias: str, names: list[str]) -> None:
        warn_of_unknown(self, alias, *names)
        for task in mistaken_tasks(alias, names).values():
            self.warn(f"To resume the task, run: manage.py nobroker resume --task {task}")
        resumed = [name for name in names if transitions.resume(alias, name)]
        others = [name for name in names if name not in resumed]
        told = [f"Resumed {', '.join(resumed)}."] if resumed else []
        told += [f"Not paused: {', '.join(others)}."] if others else []
        self.say(" ".join(told), resumed=resumed, not_paused=others)
