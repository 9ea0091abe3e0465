"""The site's index has every public name, and only names that exist."""

import re
import runpy
from pkgutil import resolve_name

from django.test import SimpleTestCase, tag

import django_nobroker
from django_nobroker import Queue, exceptions, testing
from tests.support.manual import errors_in, public

from .pages import DOCS, page

python_names = runpy.run_path(str(DOCS / "python_names.py"))
DIRECTIVE = re.compile(r"```\{py:\w+\} ([\w.]+).*\n:module: (.+)")
ROLE = re.compile(r"\{defines\}`\w+ (.+?)`")


def indexed():
    """Return the dotted paths in the markup that Sphinx gets."""
    paths = []
    for name in python_names["NAMES"]:
        text = python_names["marked"](name, page(f"docs/reference/{name}.md").text)
        paths += [f"{module}.{name}" for name, module in DIRECTIVE.findall(text)]
        paths += ROLE.findall(text)
    return paths


class IndexTests(SimpleTestCase):
    @tag("lengthy")
    def test_every_public_name_is_indexed(self):
        names = {
            *django_nobroker.__all__,
            *(f"Queue.{name}" for name in public(Queue)),
            *(f"testing.{name}" for name in testing.__all__),
            *(f"exceptions.{name}" for name in errors_in(exceptions) - {*django_nobroker.__all__}),
        }
        self.assertEqual({f"django_nobroker.{name}" for name in names} - {*indexed()}, set())

    @tag("lengthy")
    def test_every_indexed_name_exists(self):
        # These are set on instances.
        others = {f"django_nobroker.{name}" for name in ("Batch.id", "Queue.alias")}
        for path in set(indexed()) - others:
            with self.subTest(path):
                resolve_name(path)

    def test_name_that_its_page_lacks_is_an_error(self):
        with self.assertRaisesMessage(LookupError, "django_nobroker.Rate"):
            python_names["marked"]("gates", "# Gates\n\n`Limit(count)`\n\n")
