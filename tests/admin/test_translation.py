"""All text of the admin can be translated."""

import ast
import re
import shutil
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import skipUnless

from django.core.management import call_command
from django.test import TestCase, tag

import django_nobroker

PACKAGE = Path(django_nobroker.__file__).parent
NOT_TEXT = r"{% (blocktranslate|comment).*?{% end\1 %}|{%.*?%}|{{.*?}}|{#.*?#}"


@tag("any-database")
class TranslationTests(TestCase):
    def test_templates_have_no_bare_text(self):
        for path in PACKAGE.glob("templates/**/*.html"):
            html = re.sub(NOT_TEXT, "", path.read_text(), flags=re.DOTALL)
            with self.subTest(path.name):
                self.assertNotRegex(re.sub(r"<[^>]*>", "", html), "[A-Za-z]")
                self.assertNotRegex(html, r'(aria-label|title|placeholder)="[A-Za-z]')

    @skipUnless(shutil.which("xgettext"), "Requires GNU gettext.")
    @tag("exhaustive")
    def test_makemessages_finds_every_marked_string(self):
        with TemporaryDirectory() as folder, chdir(folder):
            for name in ("admin", "models", "reports", "templates"):
                shutil.copytree(PACKAGE / name, name)
            Path("locale").mkdir()
            call_command("makemessages", locale=["de"], no_wrap=True, verbosity=0)
            catalog = Path("locale/de/LC_MESSAGES/django.po").read_text()
            marked = {text for path in Path().rglob("*.py") for text in marked_strings(path)}
        found = set(map(ast.literal_eval, re.findall(r'(?m)^msgid (".*")$', catalog)))
        self.assertEqual(marked - found, set())
        self.assertLessEqual({"Retrying", "Refresh automatically"}, found)


def marked_strings(path):
    """Yield the first argument of each gettext call, which must be a literal."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and re.fullmatch("_|n?gettext.*", ast.unparse(node.func)):
            yield ast.literal_eval(node.args[0])
