"""A key that repeats a harmless argument stays readable."""

import sys
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from django.test import TestCase

from tests.support.commands import as_json

MODULE = "from django_nobroker import task\n\n@task\ndef invoice(order): ...\n"
ORDER = "0b9d6c1e-53f4-4a7e-9a52-7c1f2e8d4b60"


class ListTests(TestCase):
    def test_first_row_is_readable_although_its_task_was_not_imported(self):
        folder = self.enterContext(TemporaryDirectory())
        Path(folder, "unimported.py").write_text(MODULE)
        self.enterContext(mock.patch.object(sys, "path", [folder, *sys.path]))
        self.addCleanup(sys.modules.pop, "unimported", None)
        import_module("unimported").invoice.using(job_id=f"invoice:{ORDER}").enqueue(ORDER)
        del sys.modules["unimported"]
        self.assertIn(f"invoice:{ORDER}", str(as_json("list")))
