"""nobroker recover: end expired leases now."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
from django_nobroker.management.base import NOT_DONE, Verb, counted
from django_nobroker.reporting import report_and_count


class Command(Verb):
    """Reap expired leases, and report the outcome."""

    help = (
        "Takes back the jobs of dead workers, once their leases have expired. Workers do so by "
        "themselves after a while. After an outage of the database, wait some seconds first: live "
        "workers must renew their leases, or their jobs run twice."
    )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        ready: list[int] = []
        dead: list[int] = []
        try:
            for job, is_dead in transitions.recover(alias, report_and_count):
                (dead if is_dead else ready).append(job)
                self.done = told(ready, dead)
        except transitions.HeldUp as error:
            raise CommandError(f"{error} {self.done} Try again.", returncode=NOT_DONE) from error
        self.say(told(ready, dead), ready=ready, dead=dead)


def told(ready: list[int], dead: list[int]) -> str:
    """Return a summary, with the ids of dead jobs."""
    if not (ready or dead):
        return "No lease has expired."
    text = f"{counted(len(ready))} went back to the queue."
    if dead:
        text += f" {counted(len(dead))} died, out of attempts: {', '.join(map(str, dead))}."
    return text
