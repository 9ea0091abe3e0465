"""The private APIs that the package uses still exist, and the fallbacks work without them."""

from types import SimpleNamespace
from unittest import mock

from django.db import connection, transaction
from django.test import TestCase

from django_nobroker import Job, Queue, compat


class AtomicBlockTests(TestCase):
    def test_blocks_of_a_test_case_are_recognized(self):
        self.assertTrue(compat.in_test_case(connection))
        self.assertFalse(compat.in_atomic_block(connection))
        depth = compat.atomic_depth(connection)
        with transaction.atomic():
            self.assertTrue(compat.in_atomic_block(connection))
            self.assertEqual(compat.atomic_depth(connection), depth + 1)

    def test_fallback(self):
        for is_open in (True, False):
            plain = SimpleNamespace(in_atomic_block=is_open)
            self.assertIs(compat.in_atomic_block(plain), is_open)
            self.assertFalse(compat.in_test_case(plain))


class RawDeleteTests(TestCase):
    def setUp(self):
        Queue().enqueue_many([1, 2])

    def test_one_statement(self):
        with self.assertNumQueries(1):
            self.assertEqual(compat.raw_delete(Job.objects.all()), 2)

    def test_fallback(self):
        jobs = Job.objects.all()
        with mock.patch.object(jobs, "_raw_delete", None):
            self.assertEqual(compat.raw_delete(jobs), 2)
        self.assertFalse(Job.objects.exists())
