"""The rounds: each step in a fresh process and a fresh database, one after the other."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from .children import Child
from .errors import Refused
from .place import Place
from .plan import Sizes, Step, schedule
from .signals import deferred_signals

# Progress callback, called before each step with (position, total, label).
OnStep = Callable[[int, int, str], None]


@dataclass(slots=True)
class Findings:
    """The results of all rounds, with the versions and warnings in `about`."""

    # Indexed as rounds[measurement][round][part][figure].
    rounds: dict[str, list[dict[str, dict[str, float]]]] = field(default_factory=dict)
    about: dict[str, Any] = field(default_factory=dict)

    def add(self, number: int, name: str, answer: dict[str, Any]) -> None:
        """Add a step's result to round `number`, counted from 1."""
        rounds = self.rounds.setdefault(name, [])
        if len(rounds) < number:
            rounds.append({})
        rounds[number - 1].update(answer["found"])
        self.about = answer["about"]


def run(alias: str, sizes: Sizes, names: Sequence[str], on_step: OnStep) -> Findings:
    """Run the named measurements on the server of a database alias; return the results.

    Raises Refused or Unreachable if it cannot start, Broken if a measurement fails, and Interrupted
    after a signal. It drops its scratch databases in every case.
    """
    require_settings_module()
    place, findings = Place(alias), Findings()
    steps = list(schedule(sizes, names))
    with deferred_signals() as check:
        for position, (number, name, step) in enumerate(steps, start=1):
            on_step(position, len(steps), f"round {number}: {step.label}")
            findings.add(number, name, measured(alias, place, step, check))
    return findings


def measured(alias: str, place: Place, step: Step, check: Callable[[], None]) -> dict[str, Any]:
    """Run a step in a child process and a scratch database; return its result."""
    check()
    with place.made() as name:
        task = {
            "alias": alias,
            "name": name,
            "work": step.work,
            "given": step.given,
            "settings": step.settings,
        }
        child = Child(task, leads=True)
        answer: dict[str, Any] = child.answer(check)
        return answer


def require_settings_module() -> None:
    """Raise Refused if a child process could not find the project's settings."""
    if not os.environ.get("DJANGO_SETTINGS_MODULE"):
        raise Refused(
            "Each measurement runs in a process of its own, which finds the settings by the "
            "variable DJANGO_SETTINGS_MODULE. It is not set: call this from manage.py, or set it."
        )
