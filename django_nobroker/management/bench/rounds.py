"""The rounds: each step in a fresh process and a fresh database, one after the other."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from .children import Child
from .databases import ScratchDatabase
from .errors import Interrupted, Refused
from .plan import Sizes, Step, schedule

# Progress callback, called before each step with (position, total, label).
OnStep = Callable[[int, int, str], None]

ENDING = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)


@dataclass(slots=True)
class Results:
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


def run(alias: str, sizes: Sizes, names: Sequence[str], on_step: OnStep) -> Results:
    """Run the named measurements on the server of a database alias; return the results.

    Raises Refused or Unreachable if it cannot start, MeasurementFailed if a measurement fails, and
    Interrupted after a signal. It drops its scratch databases in every case.
    """
    require_settings_module()
    database, results = ScratchDatabase(alias), Results()
    steps = list(schedule(sizes, names))
    with deferred_signals() as check:
        for position, (number, name, step) in enumerate(steps, start=1):
            on_step(position, len(steps), f"round {number}: {step.label}")
            results.add(number, name, measured(alias, database, step, check))
    return results


def measured(
    alias: str, database: ScratchDatabase, step: Step, check: Callable[[], None]
) -> dict[str, Any]:
    """Run a step in a child process and a scratch database; return its result."""
    check()
    with database.created() as name:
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
            "DJANGO_SETTINGS_MODULE is not set, but the benchmark's subprocesses need it. Set it, "
            "or run the command through manage.py."
        )


@contextmanager
def deferred_signals() -> Iterator[Callable[[], None]]:
    """Yield a function that raises Interrupted after a signal; a second signal is not deferred.

    Installs no handlers outside the main thread, or for ignored signals such as SIGHUP under nohup.
    """
    received: list[int] = []
    before: dict[int, Any] = {}

    def receive(number: int, frame: object) -> None:
        received.append(number)
        for other, handler in before.items():
            signal.signal(other, handler)

    def check() -> None:
        if received:
            raise Interrupted(received[0])

    if threading.current_thread() is threading.main_thread():
        wanted = [number for number in ENDING if signal.getsignal(number) != signal.SIG_IGN]
        before = {number: signal.signal(number, receive) for number in wanted}
    try:
        yield check
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
