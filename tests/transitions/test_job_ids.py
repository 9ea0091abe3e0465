"""What the job that has a `job_id` means for a new call with that key."""

from io import StringIO
from unittest import skipUnless

from django.contrib.auth.models import Group
from django.db import transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Batch, Job, KeyTaken, Queue, Unique
from django_nobroker.exceptions import JobReplaced
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import advance, run_due
from tests.support.commands import nobroker
from tests.support.work import Quiet, fresh
from tests.support.workbench import Bench

if SUPPORTED:
    from tests.task_samples import add, echo

TAGS = ["locks", "writes"]


class Tenants:
    metadata_roles = {"tenant": "owner"}
    current = None

    def enqueue(self, metadata):
        if self.current:
            metadata["tenant"] = self.current


def enqueue_as(tenant, method="enqueue", **options):
    Tenants.current = tenant
    try:
        return getattr(Queue(), method)(tenant, job_id="invoice-17", **options)
    finally:
        Tenants.current = None


def payloads_run():
    payloads = []
    run_due("default", lambda job: payloads.append(job.payload), skip_delays=True)
    return payloads


class ReplacementTests(Quiet, TestCase):
    @tag("lengthy")
    def test_cancelled_job_gives_up_its_key_and_cannot_be_retried(self):
        for gates in ({}, {"ordered": "customer"}):
            with self.subTest(gates):
                Job.objects.all().delete()
                old = Queue().enqueue("Monday", job_id="reminder", **gates)
                Queue().cancel("reminder")
                new = Queue().enqueue("Tuesday", job_id="reminder", **gates)
                self.assertEqual((new.created, Queue().get("reminder")), (True, new))
                self.assertEqual(Job.objects.all().retry(), 0)
                self.assertEqual(payloads_run(), ["Tuesday"])
                self.assertEqual((fresh(old).state, fresh(old).job_id), ("cancelled", None))

    def test_expired_job_gives_up_its_key_before_any_worker_has_noticed(self):
        Queue().enqueue("late", job_id="code", expires=60)
        self.assertFalse(Queue().enqueue("late", job_id="code").created)
        advance(61)
        self.assertTrue(Queue().enqueue("in time", job_id="code").created)
        self.assertEqual(payloads_run(), ["in time"])

    def test_job_that_has_started_keeps_its_key(self):
        Queue().enqueue(1, job_id="running")
        Queue().lease_one()
        Queue().enqueue(1, job_id="retrying", expires=60)
        Queue().nack(Queue().lease_one(), delay=3600)
        advance(61)
        self.assertFalse(Queue().enqueue(1, job_id="retrying").created)
        Job.objects.all().cancel()
        for key in ("running", "retrying"):
            self.assertFalse(Queue().enqueue(1, job_id=key).created, key)

    def test_merged_duplicate_keeps_its_key(self):
        for key in ("survivor", "duplicate"):
            Queue().enqueue(1, job_id=key, unique=Unique())
        self.assertEqual(payloads_run(), [1])
        self.assertEqual(Queue().get("duplicate").state, "cancelled")
        self.assertFalse(Queue().enqueue(1, job_id="duplicate").created)

    def test_rollback_returns_the_key(self):
        old = Queue().enqueue("old", job_id="key")
        Queue().cancel("key")
        with transaction.atomic():
            Queue().enqueue("new", job_id="key")
            transaction.set_rollback(True)
        self.assertEqual((Queue().get("key"), Job.objects.all().retry()), (old, 1))

    @tag("lengthy")
    def test_undo_leaves_a_replaced_job_out_and_says_why(self):
        Queue().enqueue("old", job_id="key")
        nobroker("cancel", "--queue=default", "--yes")
        Queue().enqueue("new", job_id="key")
        nobroker("retry", "--undo", "--queue=default", "--yes", stderr=(said := StringIO()))
        self.assertIn(
            "1 job stays cancelled, because a newer job has taken its job_id", said.getvalue()
        )
        self.assertEqual(payloads_run(), ["new"])

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_result_of_the_old_job_says_that_it_was_replaced(self):
        old = add.using(job_id="key").enqueue(1)
        Queue().cancel("key")
        add.using(job_id="key").enqueue(1)
        old.refresh()
        self.assertEqual([error.exception_class for error in old.errors], [JobReplaced])


@override_settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.Tenants"]})
class OwnerTests(Quiet, TestCase):
    def test_key_of_another_tenant_is_refused_and_the_transaction_goes_on(self):
        first = enqueue_as("acme")
        for gates in ({}, {"ordered": "customer"}):
            with self.assertRaisesMessage(KeyTaken, "another tenant's job") as caught:
                enqueue_as("globex", **gates)
            self.assertNotIn("acme", str(caught.exception))
        Group.objects.create(name="still usable")
        self.assertEqual(enqueue_as("acme"), first)

    def test_tenant_cannot_replace_the_cancelled_job_of_another(self):
        enqueue_as("acme")
        Queue().cancel("invoice-17")
        self.assertRaises(KeyTaken, enqueue_as, "globex")

    def test_refused_job_joins_no_batch(self):
        enqueue_as("acme")
        with Batch() as batch:
            self.assertRaises(KeyTaken, enqueue_as, "globex", batch=batch)
        self.assertEqual(batch.progress().total, 0)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_key_of_another_task_is_refused(self):
        add.using(job_id="key").enqueue(1)
        with self.assertRaisesMessage(KeyTaken, f"which runs {add.module_path}"):
            echo.using(job_id="key").enqueue(1)
        self.assertRaises(KeyTaken, Queue().enqueue, 1, job_id="key")


@override_settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.Tenants"]})
class OnCommitTests(TransactionTestCase):
    def test_taken_key_is_logged_and_drops_no_later_job(self):
        enqueue_as("acme")
        with self.assertLogs("django_nobroker", "ERROR") as logs, transaction.atomic():
            enqueue_as("globex", "enqueue_on_commit")
            Queue().enqueue_on_commit("later")
        self.assertIn("another tenant's job", logs.output[0])
        self.assertEqual(payloads_run(), ["acme", "later"])

    def test_taken_key_is_raised_outside_a_transaction(self):
        enqueue_as("acme")
        self.assertRaises(KeyTaken, enqueue_as, "globex", "enqueue_on_commit")


class ArgumentTests(TestCase):
    def test_call_with_other_arguments_is_a_duplicate_with_a_warning(self):
        first = Queue().enqueue({"endpoint": 1}, job_id="event")
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.assertEqual(Queue().enqueue({"endpoint": 2}, job_id="event"), first)
        self.assertIn("has other arguments", logs.output[0])

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_same_arguments_in_another_form_are_not_logged(self):
        add.using(job_id="key").enqueue(1)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            add.using(job_id="key").enqueue(b=0, a=1)


class PrefetchedTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.bench = Bench()
        Queue().enqueue("old", job_id="invoice")

    def give_back(self, claimed):
        self.bench.finish(*claimed, seconds=None)

    def is_replaced(self):
        Job.objects.all().cancel()
        return Queue().enqueue("new", job_id="invoice").created

    def test_job_that_was_given_back_is_replaced(self):
        self.give_back(self.bench.claimer.claim())
        self.assertEqual(Job.objects.get().fence, 2)
        self.assertTrue(self.is_replaced())

    def test_job_that_was_cancelled_before_it_was_given_back_is_replaced(self):
        claimed = self.bench.claimer.claim()
        self.assertEqual(Job.objects.filter(state="leased").cancel(), 1)
        self.give_back(claimed)
        self.assertTrue(self.is_replaced())

    def test_job_that_has_run_before_keeps_its_key(self):
        Queue().lease_one()
        Job.objects.all().cancel()
        Job.objects.all().retry()
        self.give_back(self.bench.claimer.claim())
        self.assertEqual(Job.objects.get().fence, 4)
        self.assertFalse(self.is_replaced())
