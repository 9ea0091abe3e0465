"""How much one round reads and admits."""

from unittest import mock

from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Rate, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.transitions.gates import admission
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.transitions.gates.withholding import Withholding
from tests.support.preparing import also_prepared
from tests.support.workflows import SHOP

from .base import HOUR, GatesMixin, admit, elapse, rows


@also_prepared
class BoundTests(GatesMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(admission, "ROUND_SIZE", 4))

    def test_key_admits_a_page_ahead_of_claims_that_report_nothing(self):
        self.queue.enqueue_many(range(20), limit=Limit(10))
        for admitted in (4, 4, 2, 0):
            admit()
            due = Job.objects.due()
            self.assertEqual(due.update(state="leased", lease_expires_at=Ahead(HOUR)), admitted)
            elapse(1)

    @tag("lengthy")
    def test_pause_takes_back_many_admitted_jobs_page_by_page(self):
        self.queue.enqueue_many(range(20), rate=Rate(100, HOUR, key="mail"))
        with mock.patch.object(admission, "ROUND_SIZE", 100):
            admit()
        transitions.pause_key("default", "mail")
        run_round("default")
        self.assertGreaterEqual(Job.objects.due().count(), 12)
        admit()
        self.assertFalse(Job.objects.due().exists())

    @tag("exhaustive")
    def test_new_period_reaches_more_starts_than_a_page(self):
        self.queue.enqueue_many(range(20), rate=Rate(20, HOUR))
        while jobs := self.queue.lease(20):
            for job in jobs:
                self.queue.ack(job)
        self.queue.enqueue("new", rate=Rate(1, per=60))
        admit()
        self.lease()
        elapse(62)
        self.finish("new")

    def test_jobs_that_a_killed_cancel_has_left_run_after_a_while(self):
        jobs = self.queue.enqueue_many("ab", ordered="key")
        self.queue.enqueue("other", ordered="other")
        Withholding("default").add(rows(*jobs).using("default"))
        self.finish("other")
        elapse(31)
        self.finish("a")


@tag("exhaustive", "locks")
class CostTests(GatesMixin, TestCase):
    def test_round_sends_as_many_statements_for_many_lists_as_for_one(self):
        run_round("default")
        counts = []
        for shops in (["a", "b"], [chr(code) for code in range(200, 230)]):
            limits = [SHOP, Limit(100, key=shops[0])]
            self.queue.enqueue_many(shops * 2, limit=limits)
            with CaptureQueriesContext(connection) as queries:
                run_round("default")
            counts.append(len(queries))
        self.assertEqual(Job.objects.due().count(), 64)
        self.assertEqual(counts[0], counts[1])
