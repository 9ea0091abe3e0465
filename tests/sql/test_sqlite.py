"""What SQLite's errors mean."""

from django.db import OperationalError
from django.test import SimpleTestCase

from django_nobroker.sql.sqlite import SQLite


class FullTests(SimpleTestCase):
    def test_a_file_that_cannot_grow(self):
        for text in ("database or disk is full", "disk I/O error"):
            with self.subTest(text):
                self.assertTrue(SQLite().is_full(OperationalError(text)))

    def test_a_fault_of_the_statement(self):
        self.assertFalse(SQLite().is_full(OperationalError("string or blob too big")))
