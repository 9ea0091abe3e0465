"""Batches beside other transactions, and after `loaddata`."""

import tempfile
import threading
from pathlib import Path
from unittest import mock, skipIf

from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.test import TransactionTestCase, tag

from django_nobroker import Batch, Job, Limit, QueueError, transitions
from django_nobroker.models import Step, Ticket
from django_nobroker.transitions import endings
from tests.gates.base import admit, elapse
from tests.support.citus import not_on_citus
from tests.support.work import elsewhere
from tests.support.workflows import WorkflowMixin

# On SQLite, IDs follow the clock in microseconds.
STRIDE = 10**8 if connection.vendor == "sqlite" else 100


@skipIf(connection.vendor == "sqlite", "SQLite has a single writer")
@tag("dialect")
class ConcurrencyTests(WorkflowMixin, TransactionTestCase):
    """Where one thread uses both connections, any wait for a lock would never end."""

    def test_dependant_waits_for_a_member_that_commits_late(self):
        batch = self.workflow("a")
        [running] = self.lease("a")
        with transaction.atomic():
            self.queue.enqueue("late", batch=Batch(batch.id))
            with elsewhere():
                self.queue.ack(running)
                self.lease()
        elapse(1)
        self.finish("late")
        self.finish("report")

    def test_dependant_runs_when_a_late_member_is_rolled_back(self):
        batch = self.workflow("a")
        [running] = self.lease("a")
        with transaction.atomic():
            self.queue.enqueue("late", batch=Batch(batch.id))
            with elsewhere():
                self.queue.ack(running)
                self.lease()
            transaction.set_rollback(True)
        elapse(1)
        self.finish("report")

    def test_member_is_refused_if_only_an_old_snapshot_shows_the_batch_running(self):
        batch = self.workflow("a")
        [running] = self.lease("a")
        with self.assertRaises((QueueError, DatabaseError)), transaction.atomic():
            connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            Job.objects.count()
            with elsewhere():
                self.queue.ack(running)
                self.finish("report")
            self.queue.enqueue("late", batch=Batch(batch.id))

    def test_cancel_reaches_a_member_that_commits_late(self):
        batch = self.workflow("a")
        self.lease("a")
        is_waiting, wait = threading.Event(), transitions.batches._size_after_joins

        def cancel():
            batch.cancel()
            connection.close()

        thread = threading.Thread(target=cancel)
        with mock.patch.object(
            transitions.batches, "_size_after_joins", lambda one: is_waiting.set() or wait(one)
        ):
            with transaction.atomic():
                self.queue.enqueue("late", batch=Batch(batch.id))
                thread.start()
                self.assertTrue(is_waiting.wait(30))
            thread.join(30)
        self.assertEqual(batch.progress().cancelled, 2)

    @mock.patch("django_nobroker.transitions.operate.CHUNK", 2)
    def test_slot_that_is_freed_during_a_cancel_goes_to_no_member(self):
        batch = self.workflow(range(9), limit=Limit(1, key="{payload}"))
        holders = self.queue.enqueue_many(range(9), limit=Limit(1, key="{payload}"))
        batch.cancel()
        running = self.lease(*range(9))
        self.assertEqual(running, holders)
        batch.retry(cancelled=True)
        admit()

        def cancel(*args, real=endings.cancel, **kwargs):
            with elsewhere():
                while running:
                    self.queue.ack(running.pop())
                self.lease()
            return real(*args, **kwargs)

        with mock.patch.object(endings, "cancel", cancel):
            self.assertEqual(batch.cancel(), 10)
        self.lease()


class LoaddataTests(WorkflowMixin, TransactionTestCase):
    def load(self, change):
        """Load a dump in which `change` has moved IDs beyond any that the database has used."""
        with tempfile.TemporaryDirectory() as folder, transaction.atomic():
            change(highest := self.queue.enqueue("a").id + STRIDE)
            call_command("dumpdata", "nobroker", output=(path := str(Path(folder, "dump.json"))))
            call_command("loaddata", path, verbosity=0)
        return highest

    @tag("lengthy", "dialect")
    @not_on_citus("loaddata cannot reset the sequences of a distributed schema")
    def test_new_jobs_get_no_id_that_a_loaded_row_refers_to(self):
        member = {"kind": "member", "state": "done"}
        for name, change in {
            "member": lambda pk: Ticket.objects.create(job=pk, gate="after:1", **member),
            "dependant": lambda pk: Ticket.objects.create(job=1, gate=f"after:{pk}", **member),
            "step": lambda pk: Step.objects.create(job_id=pk, name="sent", kind="step"),
            "survivor": lambda pk: Job.objects.update(merged_into=pk),
        }.items():
            with self.subTest(name):
                highest = self.load(change)
                self.assertGreater(self.queue.enqueue("new").id, highest)
                self.assertFalse(Job.objects.filter(pk=highest).exists())

    def dump(self, *labels):
        path = str(Path(self.enterContext(tempfile.TemporaryDirectory()), "dump.json"))
        call_command("dumpdata", *labels, output=path)
        return path

    def test_fixture_may_not_overwrite_another_job_with_gates_or_checkpoints(self):
        for name, add_part in {
            "ticket": lambda pk: Ticket.objects.create(job=pk, gate="unique:a", kind="unique"),
            "step": lambda pk: Step.objects.create(job_id=pk, name="sent", kind="step"),
        }.items():
            with self.subTest(name):
                job = self.queue.enqueue("invoice")
                path = self.dump("nobroker.job")
                Job.objects.filter(pk=job.pk).update(payload_text='"rebuild"')
                add_part(job.pk)
                with self.assertRaisesRegex(QueueError, f"job {job.pk} .* raw"):
                    call_command("loaddata", path, verbosity=0)
                self.assertEqual(Job.objects.get(pk=job.pk).payload, "rebuild")

    def test_fixture_may_not_overwrite_a_ticket_of_another_job(self):
        self.queue.enqueue("a", limit=Limit(1))
        path = self.dump("nobroker.ticket")
        Ticket.objects.update(job=self.queue.enqueue("b").pk)
        with self.assertRaisesMessage(QueueError, "mix up"):
            call_command("loaddata", path, verbosity=0)

    @not_on_citus("loaddata cannot reset the sequences of a distributed schema")
    def test_fixture_loads_over_its_own_jobs(self):
        job = self.queue.enqueue("a", limit=Limit(1))
        Step.objects.create(job_id=job.pk, name="sent", kind="step")
        call_command("loaddata", self.dump("nobroker"), verbosity=0)
        self.assertEqual([leased.pk for leased in self.queue.lease(2)], [job.pk])
