"""nobroker health: whether jobs can run, for people and for monitors."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from django.core.management.base import CommandError

from django_nobroker.management.base import NOT_DONE, Verb, cell, plain
from django_nobroker.reports import health


class Command(Verb):
    """Check, print, and exit with 1 if there is a problem."""

    help = (
        "Checks that jobs are running: the database, workers, queues and periodic jobs. Exits "
        "with 1 if there is a problem."
    )
    # Missing tables are reported like any other problem, also with --json.
    needs_tables = False

    def run(self, alias: str, options: dict[str, Any]) -> None:
        found = health.check(alias) if options["database"] else health.check_all()
        if options["json"]:
            self.stdout.write(json.dumps(found.as_dict(), default=plain))
        else:
            for line in lines(found.as_dict()):
                self.stdout.write(line)
        if not found.ok:
            raise CommandError("\n".join(map(cell, found.problems)), returncode=NOT_DONE)


def lines(known: dict[str, Any]) -> Iterator[str]:
    """Yield the report's lines, except the problems, which go into the CommandError."""
    for name, value in known.items():
        if name == "problems" or value in (None, [], ""):
            continue
        title = name.replace("_", " ")
        for part in value if isinstance(value, list) else [value]:
            yield f"{title:<12} {formatted(part)}"
            title = ""


def formatted(value: Any) -> str:
    """Format a value; a dictionary becomes "name value" pairs."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        given = {name: part for name, part in value.items() if part not in (None, "")}
        return ", ".join(
            f"{name.replace('_', ' ')} {formatted(part)}" for name, part in given.items()
        )
    return cell(value)
