"""Command lines in the pages parse, and the reference names every command, option and exit code."""

import io
import json
import pkgutil
import re
import shlex
import sys
from unittest import mock

from django.core.management import call_command, load_command_class
from django.core.management.base import BaseCommand
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import Batch, Limit, Queue, schedule
from django_nobroker.management import base, commands, database, working
from django_nobroker.management.commands import nobroker_check
from django_nobroker.management.commands.nobroker import found
from django_nobroker.models import WorkerProcess

from .pages import page, pages

REFERENCE = "docs/reference/commands.md"
WORKER = "docs/reference/worker.md"
MANAGE = re.compile(r"manage\.py (nobroker(?:_\w+)?)\b(.*)")
RUNTESTS = re.compile(r"python3 runtests\.py(.*)")


def command_names():
    return [module.name for module in pkgutil.iter_modules(commands.__path__)]


def own_verbs():
    """Return the verbs that aren't aliases of other commands, by name."""
    return {name: verb for name, verb in found().items() if isinstance(verb, base.Verb)}


def options_in(text):
    """Return the options that start table rows and list items, or else all options in the text."""
    if starts := re.findall(r"^\| (.*?) \||^- (`-.*?):", text, re.MULTILINE):
        text = " ".join(cell + item for cell, item in starts)
    return set(re.findall(r"`(--?[a-z-]+)`", text))


def parser_of(name):
    return load_command_class("django_nobroker", name).create_parser("manage.py", name)


def own_actions(parser):
    """Return what a command adds to the options that every command of Django has."""
    usual = BaseCommand().create_parser("manage.py", "none")._option_string_actions
    return [a for a in parser._actions if not set(a.option_strings) & set(usual)]


def lines():
    """Return every line of code that calls a program, with the page it stands on."""
    for one in pages():
        for block in one.of("console", "ini", "yaml"):
            for line in block.text.replace("\\\n", " ").split("\n"):
                # In a console block, the other lines are output.
                if block.language != "console" or line.lstrip().startswith("$ "):
                    yield one, line


class CommandLineTests(SimpleTestCase):
    @tag("lengthy")
    def test_every_command_line_parses(self):
        found = 0
        for one, line in lines():
            if match := MANAGE.search(line):
                found += 1
                with self.subTest(page=one, line=line):
                    self.parse(match[1], match[2])
        self.assertGreater(found, 5)

    def parse(self, name, rest):
        self.assertIn(name, command_names())
        parser = parser_of(name)
        parser.called_from_command_line = False
        parser.parse_args(shlex.split(rest.split(" | ")[0], comments=True))

    def test_every_line_that_runs_the_tests_parses(self):
        import runtests

        found = 0
        for one, line in lines():
            if match := RUNTESTS.search(line):
                found += 1
                argv = ["runtests.py", *shlex.split(match[1], comments=True)]
                with self.subTest(page=one, line=line), mock.patch.object(sys, "argv", argv):
                    runtests.parse()
        self.assertGreater(found, 0)


class ReferenceTests(SimpleTestCase):
    def test_every_command_has_a_section_and_every_section_a_command(self):
        headings = [h.strip("`") for h in page(REFERENCE).headings if h.startswith("`")]
        verbs = [f"nobroker {name}" for name in own_verbs()]
        self.assertIn("`nobroker_work`", page(WORKER).headings)
        self.assertCountEqual([*headings, "nobroker_work"], command_names() + verbs)

    def test_every_option_is_described_and_exists(self):
        for name in command_names():
            described = self.described_options(name)
            existing = {
                option
                for action in own_actions(parser_of(name))
                for option in action.option_strings
            }
            if name == "nobroker":
                # Its introduction names the options that its verbs share.
                described -= {"--help", "--yes"}
            # The introduction describes the option that all commands have.
            self.assertEqual(described, existing - {"--database"}, name)

    def described_options(self, name):
        reference = page(WORKER if name == "nobroker_work" else REFERENCE)
        return options_in(reference.section(f"`{name}`").partition("\n###")[0])

    def test_every_alias_is_in_the_introduction(self):
        introduction = page(REFERENCE).section("`nobroker`").partition("\n###")[0]
        for name in found().keys() - own_verbs().keys():
            self.assertIn(f"`{name}`", introduction)

    def test_every_verb_is_described_with_its_options(self):
        reference = page(REFERENCE)
        for name, verb in own_verbs().items():
            parser = BaseCommand().create_parser("manage.py", name)
            verb.add_arguments(parser)
            existing = {o for action in own_actions(parser) for o in action.option_strings}
            section = reference.section(f"`nobroker {name}`")
            described = options_in(section)
            if "\n| Filters" in section or "[filters](#choosing-jobs)" in section:
                described |= options_in(reference.section("Choosing jobs"))
            if name == "enqueue":
                described |= options_in(reference.section("Files"))
            with self.subTest(verb=name):
                self.assertEqual(described, existing - {"--database", "--json"})

    def test_every_default_is_right(self):
        section = page(WORKER).section("`nobroker_work`")
        for action in own_actions(parser_of("nobroker_work")):
            if not action.option_strings or action.default in (None, "", False):
                continue
            cells = f"`{action.option_strings[-1]}` |"
            [row] = [row for row in section.split("\n") if cells in row]
            self.assertIn(f"`{action.default}`", row.split("|")[2])

    def test_every_exit_code_is_described_and_exists(self):
        section = page(REFERENCE).section("Exit codes")
        rows = re.findall(r"^\| (`\d.*?) \| (.*?) \|", section, re.MULTILINE)
        for cell, command in (
            ("`nobroker_work`", working),
            ("`nobroker_check`", nobroker_check),
            ("`nobroker`", base),
        ):
            first_cells = " ".join(code for code, users in rows if users == "all" or cell in users)
            described = set(map(int, re.findall(r"`(\d+)`", first_cells)))
            codes = {
                value
                for module in (command, database)
                for name, value in vars(module).items()
                if name.isupper()
                and type(value) is int
                and value < 256
                and name != "FORMAT_VERSION"
            }
            # 0: as asked; 1: Python's own, for an error that nobody expected.
            self.assertEqual(described, {0, 1, *codes}, cell)


class JsonTests(TestCase):
    def test_keys_of_lists_are_right(self):
        queue = Queue()
        queue.enqueue({}, max_attempts=1)
        with self.assertLogs("django_nobroker"):
            queue.nack(queue.lease_one(), error="no")
        with Batch() as batch:
            queue.enqueue({}, batch=batch, limit=Limit(1))
        schedule("hourly", queue="default", every=3600)
        WorkerProcess.objects.using(queue.alias).create(identity="one", queues="*")
        table = page(REFERENCE).section("JSON output").split("\n\n")[2]
        rows = [row.split("|")[1:3] for row in table.split("\n")[2:]]
        self.assertTrue(rows)
        for verbs, keys in rows:
            for verb in re.findall(r"`(.+?)`", verbs):
                with self.subTest(verb):
                    out = io.StringIO()
                    call_command("nobroker", *verb.split(), "--json", stdout=out)
                    first, _ = json.JSONDecoder().raw_decode(out.getvalue().removeprefix("["))
                    self.assertCountEqual(first, re.findall(r"`(.+?)`", keys))
