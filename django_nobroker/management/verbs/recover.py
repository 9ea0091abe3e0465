"""nobroker recover: end expired leases now."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError

from django_nobroker import transitions
from django_nobroker.events import report_and_count
from django_nobroker.management.base import NOT_DONE, Verb, counted


class Command(Verb):
    """Reap expired leases, and report the outcome."""

    help = (
        "Recovers jobs whose leases have expired. Workers also do this automatically. After a "
        "database outage, wait a few seconds so that running workers can renew their leases; "
        "otherwise their jobs may run twice."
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
        return "There are no expired leases."
    text = f"{counted(len(ready))} returned to the queue."
    if dead:
        text += f" {counted(len(dead))} ran out of attempts: {', '.join(map(str, dead))}."
    return text
