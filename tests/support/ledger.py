"""A second job database, `ledger`, for the tests of one class. It is always an SQLite file."""

import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from unittest import SkipTest

from django.contrib import admin
from django.core.management import call_command
from django.db import connections
from django.test import override_settings
from django.urls import path as route

from django_nobroker.tasks import SUPPORTED
from tests.settings import sqlite
from tests.support.aliases import added_database

BACKEND = {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}
TASKS = {"default": BACKEND, "books": {**BACKEND, "OPTIONS": {"DATABASE": "ledger"}}}


def with_database(alias):
    """Return settings with a third backend, whose jobs are in this database."""
    return override_settings(TASKS={**TASKS, "third": {**BACKEND, "OPTIONS": {"DATABASE": alias}}})


@contextmanager
def sqlite_alias(test_class, alias, path):
    """Add an SQLite file to DATABASES."""
    entry = connections.configure_settings({"default": {**sqlite(), "NAME": str(path)}})["default"]
    with added_database(test_class, alias, **entry):
        try:
            yield
        finally:
            connections[alias].close()
            del connections[alias]


class LedgerMixin:
    """Adds the database `ledger`, and the backend `books` that writes to it."""

    @classmethod
    def setUpClass(cls):
        if not SUPPORTED:
            raise SkipTest("needs a tasks framework")
        cls.folder = Path(tempfile.mkdtemp(prefix="nobroker-ledger-"))
        cls.addClassCleanup(shutil.rmtree, cls.folder)
        cls.enterClassContext(sqlite_alias(cls, "ledger", cls.folder / "ledger.sqlite3"))
        cls.enterClassContext(override_settings(TASKS=TASKS))
        # The admin's URLs depend on TASKS.
        cls.enterClassContext(override_settings(ROOT_URLCONF=(route("admin/", admin.site.urls),)))
        call_command("migrate", database="ledger", verbosity=0, skip_checks=True)
        super().setUpClass()

    @contextmanager
    def third_database(self, path):
        """Add the job database `third`, in a file that has no tables or cannot be opened."""
        with (
            sqlite_alias(type(self), "third", self.folder / path),
            with_database("third"),
        ):
            yield
