"""Cancelling and retrying a batch that has a chain of jobs behind it."""

from django.test import TestCase, tag

from django_nobroker import transitions
from tests.gates.base import admit, rows
from tests.support.statements import Fast, counted
from tests.support.workflows import WorkflowMixin


class ChainMixin(WorkflowMixin):
    def chain(self, length):
        batch, links = self.workflow("a"), [self.report]
        for number in range(length):
            links.append(self.queue.enqueue(number, after=links[-1]))
        admit()
        return batch, links


class ChainTests(ChainMixin, TestCase):
    def test_links_run_in_order_after_a_retry(self):
        batch, _ = self.chain(3)
        self.assertEqual(batch.cancel(), 5)
        self.assertEqual(batch.retry(cancelled=True), 5)
        for payload in ("a", "report", 0, 1, 2):
            self.finish(payload)

    def test_links_behind_one_that_was_cancelled_by_hand_stay_cancelled(self):
        batch, links = self.chain(3)
        rows(links[2]).cancel()
        batch.cancel()
        self.assertEqual(batch.retry(cancelled=True), 3)
        self.assert_states(links, "blocked", "blocked", "cancelled", "cancelled")

    @tag("lengthy")
    def test_job_that_waits_for_the_end_of_one_that_stays_cancelled_stays_too(self):
        batch, _ = self.chain(0)
        discarded = self.queue.enqueue("discarded", delay=60)
        left = self.queue.enqueue("left", after=[self.report, discarded])
        last = self.queue.enqueue("last", after=self.report, after_ended=left)
        batch.cancel()
        transitions.delete(rows(discarded))
        admit()
        self.assertEqual(batch.retry(cancelled=True), 2)
        self.assert_states([self.report, left, last], "blocked", "cancelled", "cancelled")


@tag("locks")
class CostTests(Fast, ChainMixin, TestCase):
    def test_each_link_adds_only_two_reads(self):
        def statements(length):
            batch, _ = self.chain(length)
            with counted() as cancelling:
                batch.cancel()
            admit()
            with counted() as retrying:
                batch.retry(cancelled=True)
            return len(cancelling), len(retrying)

        for short, long in zip(statements(2), statements(22), strict=True):
            self.assertLessEqual(long - short, 2 * 20)
