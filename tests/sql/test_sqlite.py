"""What SQLite's errors mean."""

from django.db import OperationalError
from django.test import SimpleTestCase

from django_nobroker.sql.sqlite import SQLite


class FullTests(SimpleTestCase):
    def test_disk_errors_count_as_full(self):
        for text in ("database or disk is full", "disk I/O error"):
            with self.subTest(text):
                self.assertTrue(SQLite().is_full(OperationalError(text)))

    def test_statement_error_does_not_count_as_full(self):
        self.assertFalse(SQLite().is_full(OperationalError("string or blob too big")))
