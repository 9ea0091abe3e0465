"""manage.py nobroker VERB: inspect and manage queues from a terminal.

Each file in `verbs/` is a verb, and so is each of the other commands, without its `nobroker_`.
"""

from __future__ import annotations

import pkgutil
import textwrap
from argparse import SUPPRESS, ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from importlib import import_module
from typing import Any

from django.core.management.base import BaseCommand, DjangoHelpFormatter
from django.db import DatabaseError
from django.utils.connection import ConnectionDoesNotExist

from django_nobroker import compat, sql
from django_nobroker.management import commands, verbs
from django_nobroker.management.database import require_database

PREFIX = "nobroker_"
# The sections of --help. Any other verb is listed under OTHERS.
SECTIONS = {
    "Run jobs": ("work", "enqueue", "send"),
    "See what is happening": ("health", "stats", "list", "show", "inspect", "workers", "batches"),
    "Repair or cancel jobs": ("dlq", "retry", "cancel", "skip", "recover"),
    "Control queues and tasks": ("pause", "throttle", "resume", "keys", "schedules", "purge"),
}
OTHERS = "Deploy and maintain"


class HelpFormatter(DjangoHelpFormatter, RawDescriptionHelpFormatter):
    """Keeps the layout of the list of verbs."""


class Usual(BaseCommand):
    """A command with only Django's standard options."""

    requires_system_checks: list[str] = []


class Command(BaseCommand):
    """Find the verb and run it as a separate command."""

    help = "Inspects and manages background jobs. Run `nobroker VERB --help` for details."
    requires_system_checks: list[str] = []

    # The command line that has started it, unless call_command() has.
    argv: Sequence[str] = ()

    def run_from_argv(self, argv: list[str]) -> None:
        self.argv = argv
        super().run_from_argv(argv)

    def add_arguments(self, parser: ArgumentParser) -> None:
        # If the first argument is a verb, only its module is imported.
        self.verbs = found(*self.argv[2:3])
        # Django's own options may come before or after the verb.
        usual = Usual().create_parser("", "")
        for action in usual._actions:
            action.default = SUPPRESS
        parser.formatter_class = HelpFormatter
        parser.description = f"{self.help}\n{overview(self.verbs)}"
        choices = parser.add_subparsers(
            dest="verb", metavar="VERB", required=True, help="One of the verbs above."
        )
        for name, command in sorted(self.verbs.items()):
            verb = choices.add_parser(
                name,
                add_help=False,
                description=command.help,
                parents=[usual],
                formatter_class=DjangoHelpFormatter,
            )
            if command.requires_system_checks:
                verb.add_argument("--skip-checks", action="store_true", help="Skip system checks.")
            command.add_arguments(verb)
        late = [word for word in self.argv[3:] if word in self.verbs]
        if late and self.argv[2].startswith("-"):
            # Otherwise argparse only says that the value of the option is not a verb.
            fail, advice = parser.error, f"Put the verb before its options: nobroker {late[0]} ..."
            parser.error = lambda message: fail(f"{message}\n{advice}")  # type: ignore[method-assign]

    def handle(self, *args: Any, **options: Any) -> None:
        command = self.verbs[options.pop("verb")]
        # Only commands with system checks define this option.
        options.setdefault("skip_checks", False)
        compat.inherit_command_line(command, self)
        command.argv = self.argv
        try:
            command.execute(*args, **options)
        except (DatabaseError, ConnectionDoesNotExist):
            # Not every command checks the database and its tables first.
            require_database(sql.database(options.get("database")))
            raise


def overview(by_verb: dict[str, Any]) -> str:
    """Return the verbs by section, each with the first sentence of its help."""
    others = sorted(set(by_verb).difference(*SECTIONS.values()))
    lines = []
    for title, names in (*SECTIONS.items(), (OTHERS, others)):
        lines.append(f"\n{title}:")
        for name in names:
            if name in by_verb:
                summary = by_verb[name].help.partition(". ")[0].removesuffix(".")
                lines += textwrap.wrap(f"  {name:<11}{summary}", 79, subsequent_indent=" " * 13)
    return "\n".join(lines)


def found(named: str = "") -> dict[str, Any]:
    """Return the commands by verb; only `named` if that is a verb."""
    modules = {
        module.name.removeprefix(PREFIX): f"{package.__name__}.{module.name}"
        for package in (commands, verbs)
        for module in pkgutil.iter_modules(package.__path__)
        if package is verbs or module.name.startswith(PREFIX)
    }
    if named in modules:
        modules = {named: modules[named]}
    return {name: import_module(path).Command() for name, path in modules.items()}
