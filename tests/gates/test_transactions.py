"""Gates beside other transactions, and what they cost."""

from unittest import skipIf

from django.db import Error, connection, connections, transaction
from django.test import TestCase, TransactionTestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Batch, Limit, Queue, Rate, Unique, sql, transitions
from django_nobroker.models import GateLock, Ticket
from django_nobroker.testing import run_due
from django_nobroker.transitions.gates.admission import run_round
from tests.support.work import elsewhere

from .base import HOUR, GatesMixin, admit, elapse, rows


@skipIf(connection.vendor == "sqlite", "SQLite has a single writer")
@tag("dialect")
class LockTests(GatesMixin, TransactionTestCase):
    """Both connections are used by one thread, so any wait for a lock would never end."""

    def enqueue_everything(self, parent):
        with Batch() as batch:
            self.queue.enqueue("a", unique=Unique(), limit=Limit(5), rate=Rate(9), after=parent)
            self.queue.enqueue("b", ordered="key", batch=batch)
            self.queue.enqueue("c", after=batch)

    def test_an_open_enqueue_blocks_neither_enqueues_nor_workers(self):
        parent = self.queue.enqueue("parent")
        with transaction.atomic():
            self.enqueue_everything(parent)
            with elsewhere():
                self.enqueue_everything(parent)
                self.finish("parent", "b")
                self.finish("a", "c")
        self.finish("a", "b")

    def test_a_round_blocks_neither_enqueues_nor_other_rounds(self):
        parent = self.queue.enqueue("parent")
        run_round("default")
        self.enqueue_everything(parent)
        with transaction.atomic():
            self.assertTrue(run_round("default"))
            with elsewhere():
                self.enqueue_everything(parent)
                self.assertFalse(run_round("default"))

    def test_a_change_committed_after_the_unique_job_ran_is_not_lost(self):
        self.queue.enqueue("a", unique=Unique())
        admit()
        with transaction.atomic():
            self.queue.enqueue("a", unique=Unique())
            with elsewhere():
                self.finish("a")
        self.finish("a")

    def test_a_locked_job_is_not_overtaken(self):
        first, _ = self.queue.enqueue_many("ab", ordered="key")
        self.queue.enqueue("other", ordered="other")
        with transaction.atomic():
            rows(first).select_for_update().get()
            with elsewhere():
                self.finish("other")
        run_round("default", [first.id])
        elapse(1)
        self.finish("a")

    def test_a_smaller_count_applies_to_jobs_that_were_locked(self):
        jobs = self.queue.enqueue_many("ab", limit=Limit(2, key="erp"))
        admit()
        transitions.resize_key("default", "erp", 1)
        with transaction.atomic():
            list(rows(*jobs).select_for_update())
            with elsewhere():
                run_round("default")
        elapse(1)
        admit()
        self.finish("a")
        self.finish("b")

    def test_a_requeued_workflow_survives_while_its_parent_is_being_claimed(self):
        parent = self.queue.enqueue("parent")
        child = self.queue.enqueue("child", after=parent)
        transitions.cancel(rows(parent))
        self.assert_states([child], "cancelled")
        transitions.requeue(rows(parent, child))
        with transaction.atomic():
            rows(parent).select_for_update().get()
            with elsewhere():
                run_round("default")
        self.finish("parent")
        self.finish("child")

    def test_the_server_ends_a_frozen_round(self):
        frozen = connections["default"]
        if type(dialect := sql.dialect(frozen)) is sql.Dialect:
            self.skipTest("needs the database's own SQL")
        run_round("default")
        with self.assertRaises(Error), dialect.short_transaction(frozen):
            GateLock.objects.select_for_update().get()
            with elsewhere(), transaction.atomic():
                freed = GateLock.objects.select_for_update().get()
        frozen.close()
        self.assertEqual(freed.id, 1)


class StatementTests(GatesMixin, TestCase):
    def statements(self, work):
        with CaptureQueriesContext(connection) as captured:
            work()
        return [query["sql"] for query in captured]

    def test_jobs_without_gates_send_no_statement_for_them(self):
        sent = []

        def record(execute, statement, params, many, context):
            sent.append(f"{statement} {params}")
            return execute(statement, params, many, context)

        with connection.execute_wrapper(record):
            job = self.queue.enqueue("a")
            self.assertEqual(len(sent), 1)
            self.fail_once("a", delay=HOUR)
            transitions.edit(rows(job), run_now=True)
            transitions.cancel(rows(job))
            transitions.requeue(rows(job))
            self.assertEqual(run_due(self.queue, lambda job: None).succeeded, 1)
            self.queue.purge()
        about_gates = {one for one in sent if "nobroker_ticket" in one or "gate_lock" in one}
        # Empty batches are pruned once an hour, whatever the jobs.
        about_gates = {one for one in about_gates if "nobroker_batch" not in one}
        # The queries for expired leases and paused queues also tell whether there are any tickets.
        # A claim may include the second.
        about_gates = {one for one in about_gates if "array_replace" not in one}
        expired, paused = sorted(about_gates, key=lambda statement: "nobroker_queue" in statement)
        self.assertIn("lease_expires_at", expired)
        self.assertIn("nobroker_queue", paused)
        for statement in about_gates:
            self.assertIn("UNION ALL", statement)

    def test_plain_jobs_are_settled_as_before_beside_gated_ones(self):
        self.queue.enqueue_many("ab")
        first, second = self.lease("a", "b")
        before = self.statements(lambda: self.queue.ack(first))
        Queue("other").enqueue(0, limit=Limit(1))
        self.assertEqual(len(self.statements(lambda: self.queue.ack(second))), len(before))

    def test_a_round_sends_as_many_statements_for_many_keys_as_for_five(self):
        run_round("default")
        counts = set()
        for keys in ("abcde", range(90)):
            self.queue.enqueue_many([*keys] * 3, ordered="{payload}")
            sent = self.statements(lambda: run_round("default"))
            counts.add(sum("nobroker_ticket" in statement for statement in sent))
        self.assertEqual(Ticket.objects.filter(state="holding").count(), 95)
        self.assertEqual(len(counts), 1)
