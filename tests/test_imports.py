"""Every documented name can be imported wherever a project imports things."""

import os
import re
import tempfile
from pathlib import Path
from unittest import skipUnless

from django.test import SimpleTestCase

from django_nobroker.tasks import SUPPORTED
from tests.support.names import documented_names
from tests.support.processes import environment, finish, spawn

TAGS = ["runtime"]

SETTINGS = """
from tests.settings import *

# Before the package, whose models are then not loaded yet.
INSTALLED_APPS = ["early_app", *INSTALLED_APPS]
"""
MODELS = """
import sys
from pkgutil import resolve_name
from unittest import mock

from django.db.models.sql import Query


def refuse(*args, **kwargs):
    raise AssertionError("A query is built at import, which fails while models are loading.")


with mock.patch.object(Query, "__init__", refuse):
    for name in sys.argv[1:]:
        resolve_name(name)
print("imported", len(sys.argv[1:]))
"""


@skipUnless(SUPPORTED, "needs a tasks framework")
class ImportTests(SimpleTestCase):
    def test_every_documented_name_can_be_imported_from_a_models_module(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        app = Path(folder, "early_app")
        app.mkdir()
        (app / "settings.py").write_text(SETTINGS)
        (app / "models.py").write_text(MODELS)
        env = environment() | {"DJANGO_SETTINGS_MODULE": "early_app.settings"}
        env["PYTHONPATH"] += os.pathsep + folder
        # Without the attributes of classes, some of which only instances have.
        names = sorted({re.sub(r"(\.[A-Z]\w*)\..*", r"\1", name) for name in documented_names()})
        self.assertIn("django_nobroker.Queue", names)
        output = finish(spawn("-c", "import django; django.setup()", *names, env=env))
        self.assertIn(f"imported {len(names)}", output)
