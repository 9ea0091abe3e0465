"""A statement locks only the rows that it takes: other transactions do not wait for the rest.

The rows of each are counted while its transaction is open, by another connection that passes by
what is locked.
"""

import time
from functools import partial

from django.db import connection, transaction
from django.test import TransactionTestCase

from django_nobroker import Queue, sql, transitions
from django_nobroker.conf import QueueOptions
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.transitions.lease import LEASE
from tests.support import rows
from tests.support.elsewhere import elsewhere
from tests.support.work import Quiet

from .sent import ALIAS, ENDINGS, any_ending, lanes, reap

COUNT = 300
FOREVER = QueueOptions(keep_done=3600.0)
# In the transaction that asks. An entry of an index, and the row that it leads to, count as two.
LOCKED = """SELECT trx_rows_locked FROM information_schema.innodb_trx
WHERE trx_mysql_thread_id = CONNECTION_ID()"""
# Seconds for which the server caches the result of that query, for all sessions.
REMEMBERED = 0.1


def claim(lane, count):
    """Lease in the caller's transaction, which `transitions` refuses."""
    return sql.dialect(connection).lease(
        connection, sql.ClaimQuery(lane, count, "locks", 60.0), LEASE
    )


def rows_locked():
    """Return how many rows the open transaction has locked, as MySQL and MariaDB count them."""
    for _ in range(20):
        time.sleep(1.5 * REMEMBERED)
        with connection.cursor() as cursor:
            cursor.execute(LOCKED)
            if (found := cursor.fetchone()) is not None:
                return found[0]
    raise AssertionError("The server does not tell of the transaction that asks.")


def free():
    """Return the ids of the jobs that nobody has locked."""
    with transaction.atomic():
        found = Job.objects.select_for_update(skip_locked=True)
        return set(found.values_list("pk", flat=True))


class LockTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        if not connection.features.has_select_for_update_skip_locked:
            self.skipTest("this database locks no rows: it has one writer")
        self.queue = Queue("locks")
        # With equal times, since each priority is written by one statement.
        for priority in (0, 5, 9):
            self.queue.enqueue_many(range(COUNT), priority=priority)
        self.ids = set(Job.objects.values_list("pk", flat=True))
        self.lane = lanes()[0]

    def lease(self, count):
        """Return jobs that this connection has leased."""
        return claim(self.lane, count)

    def assert_takes(self, work, ids):
        """Fail unless the work locks these rows and no other."""
        with transaction.atomic():
            work()
            self.assertEqual(elsewhere(free), self.ids - set(ids))
            # Nor is there a lock on the gaps between rows.
            elsewhere(self.queue.enqueue, "new", priority=self.lane.priority)
            if connection.vendor == "mysql":
                self.assertLessEqual(rows_locked(), 5 * len(ids))

    def test_two_claims_on_one_lane_take_different_jobs(self):
        for count in (1, 10, 200):
            with self.subTest(count=count), transaction.atomic():
                mine = {job.id for job in claim(self.lane, count)}
                self.assertEqual(len(mine), count)
                self.assertEqual(elsewhere(free), self.ids - mine)
                left = Job.objects.due().filter(priority=self.lane.priority).count()
                theirs = {job.id for job in elsewhere(claim, self.lane, COUNT)}
                self.assertEqual(len(theirs), left)
                self.assertFalse(mine & theirs)
                transaction.set_rollback(True)
            self.queue.purge()
            self.setUp()

    def test_claim_locks_only_its_own_rows(self):
        wanted = Job.objects.filter(priority=self.lane.priority).order_by("pk")[:10]
        ids = [job.id for job in wanted]
        self.assert_takes(partial(claim, self.lane, 10), ids)

    def test_completion_locks_only_its_own_rows(self):
        for name, ending in (*ENDINGS.items(), ("any", any_ending)):
            jobs = self.lease(20)
            mine, theirs = jobs[::2], jobs[1::2]
            gone = {job.id for job in mine}
            with self.subTest(ending=name):
                self.assert_takes(partial(settle.apply, ALIAS, [*map(ending, mine)]), gone)
                self.assertEqual(len(settle.apply(ALIAS, [*map(ending, theirs)])), len(theirs))
            self.ids = set(Job.objects.values_list("pk", flat=True))

    def test_renewal_locks_only_its_own_rows(self):
        jobs = self.lease(20)
        for wait in (True, False):
            wanted = [(job, 60.0) for job in jobs[::2]]
            with self.subTest(wait=wait):
                work = partial(settle.extend, ALIAS, wanted, wait=wait)
                self.assert_takes(work, {job.id for job in jobs[::2]})
            self.ids = set(Job.objects.values_list("pk", flat=True))

    def test_reap_locks_only_its_own_batch(self):
        jobs = self.lease(transitions.REAP_CHUNK + 50)
        Queue("other").enqueue_many(range(50))
        [lane] = [lane for lane in lanes() if lane.queue == "other"]
        rows.expire(*claim(lane, 50), *jobs)
        count = Job.objects.count()
        with transaction.atomic():
            self.assertEqual(reap(["locks"]), transitions.REAP_CHUNK)
            self.assertEqual(len(elsewhere(free)), count - transitions.REAP_CHUNK)
            self.assertEqual(elsewhere(reap, ["locks", "other"]), 100)

    def test_prune_locks_only_its_own_batch(self):
        jobs = self.lease(50)
        settle.apply(ALIAS, map(settle.acked, jobs))
        rows.age(*jobs)
        prune = partial(transitions.prune, ALIAS, FOREVER, {})
        with transaction.atomic():
            self.assertEqual(prune(limit=10), 10)
            self.assertEqual(len(elsewhere(free)), len(self.ids) - 50 + 40)
            self.assertEqual(elsewhere(prune), 40)

    def test_operator_actions_lock_only_the_chosen_rows(self):
        for act in (transitions.cancel, transitions.requeue, transitions.delete):
            chosen = set(sorted(self.ids)[:30:3])
            with self.subTest(act=act.__name__):
                self.assert_takes(partial(act, Job.objects.filter(pk__in=chosen)), chosen)
            self.ids = set(Job.objects.values_list("pk", flat=True))
