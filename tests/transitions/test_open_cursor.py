"""Enqueueing on SQLite in a loop over iterator(), while other connections write."""

import threading
from contextlib import closing
from unittest import skipUnless

from django.contrib.auth.models import Group
from django.db import OperationalError, connection, transaction
from django.test import TransactionTestCase, tag

from django_nobroker import Job, Limit, Queue, QueueError, sql, task


@task
def check(number):
    pass


@skipUnless(sql.dialect(connection).has_single_writer, "for SQLite")
class OpenCursorTests(TransactionTestCase):
    def setUp(self):
        Group.objects.bulk_create(Group(name=str(number)) for number in range(9))
        self.other = self.enterContext(closing(sql.own_connection("default")))
        self.other.ensure_connection()

    def open_cursor(self):
        rows = self.enterContext(closing(Group.objects.iterator(chunk_size=2)))
        next(rows)
        return rows

    def write_elsewhere(self):
        self.other.connection.execute("UPDATE auth_group SET name = name || '.'")

    @tag("lengthy")
    def test_every_kind_of_enqueue_is_written_and_the_loop_continues(self):
        rows, queue = self.open_cursor(), Queue()
        self.write_elsewhere()
        self.assertIsNotNone(check.enqueue(1).enqueued_at)
        queue.enqueue_many([1, 2])
        queue.enqueue(1, limit=Limit(1, key="a"))
        first, again = queue.enqueue(1, job_id="a"), queue.enqueue(2, job_id="a")
        self.assertEqual((again.id, again.created), (first.id, False))
        queue.enqueue(1, after=[first])
        self.assertRaisesMessage(QueueError, "doesn't exist", queue.enqueue, 1, after=[5])
        check.using(job_id="check:{number}").enqueue_many([([1], {}), ([2], {})])
        self.assertEqual(len(list(rows)), 8)
        self.assertEqual(Job.objects.count(), 8)

    def test_enqueue_waits_for_the_write_lock(self):
        rows = self.open_cursor()
        self.other.connection.execute("BEGIN IMMEDIATE")
        commit = threading.Thread(target=self.other.connection.commit)
        self.addCleanup(commit.join)

        def commit_after_failure(execute, *args):
            try:
                return execute(*args)
            except OperationalError:
                commit.start()
                raise

        with connection.execute_wrapper(commit_after_failure):
            Queue().enqueue(1)
        rows.close()
        self.assertEqual(Job.objects.count(), 1)

    def test_job_of_a_transaction_is_not_written_outside_it(self):
        connection.transaction_mode = None
        self.addCleanup(connection.close)
        rows = self.open_cursor()
        self.write_elsewhere()
        with self.assertRaises(OperationalError), transaction.atomic():
            Queue().enqueue(1)
        rows.close()
        self.assertEqual(Job.objects.count(), 0)

    def test_lock_timeout_without_a_cursor_is_not_repeated(self):
        connection.cursor().execute("PRAGMA busy_timeout = 1")
        self.addCleanup(connection.close)
        self.other.connection.execute("BEGIN IMMEDIATE")
        with self.assertNumQueries(1), self.assertRaises(OperationalError):
            Queue().enqueue(1)
