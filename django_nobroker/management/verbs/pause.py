"""nobroker pause: stop workers from starting the jobs of some queues, or of one task."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django_nobroker import transitions
from django_nobroker.exceptions import QueueError
from django_nobroker.management.controlling import ControlVerb, mistaken_tasks, user
from django_nobroker.management.selecting import warn_of_unknown
from django_nobroker.reports import formatting


class Command(ControlVerb):
    """Pause each queue, or a task."""

    help = (
        "Pauses queues, or one task. Running jobs finish and new jobs can still be enqueued, but "
        "no job starts until the queue or task is resumed."
    )

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", metavar="QUEUE", help="The queues to pause.")
        self.add_task(parser)
        parser.add_argument(
            "--for", type=float, dest="seconds", metavar="SECONDS", help="How long to pause."
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        task, seconds = options["task"], options["seconds"]
        if names := self.queues():
            self._pause_queues(alias, names, seconds)
            return
        self.change_task(alias, lambda one: transitions.pause_task(one, task, seconds, by=user()))
        text = f"Paused the task {task}{_length(seconds)}. Its running jobs will finish."
        self.say(text, paused=[task])

    def _pause_queues(self, alias: str, names: list[str], seconds: float | None) -> None:
        mistaken = mistaken_tasks(alias, names)
        for name, task in mistaken.items():
            advice = f"To pause it, run: manage.py nobroker pause --task {task}"
            if name == task and "." in name:
                raise QueueError(f"Nothing was paused: {task} is a task, not a queue. {advice}")
            self.warn(f"The task {task} is not paused: {name} was taken as a queue. {advice}")
        warn_of_unknown(self, alias, *(name for name in names if name not in mistaken))
        paused = [name for name in names if transitions.pause(alias, name, seconds, by=user())]
        before = [name for name in names if name not in paused]
        labels = [f"the queue {name}" if name in mistaken else name for name in paused]
        told = [f"Paused {', '.join(labels)}{_length(seconds)}."] if paused else []
        told += [f"Already paused: {', '.join(before)}."] if before else []
        if before and seconds is not None:
            told.append(f"The pause now ends in {formatting.duration(seconds)}.")
        self.say(" ".join(told), paused=paused, paused_before=before)


def _length(seconds: float | None) -> str:
    return "" if seconds is None else f" for {formatting.duration(seconds)}"
