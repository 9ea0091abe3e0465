"""Rows that earlier releases have written with their own code are migrated, opened and run."""

from io import StringIO
from unittest import skipUnless

from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import TransactionTestCase
from django.urls import reverse

from django_nobroker import Batch, Job, Queue, Reject, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Schedule
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import advance, enqueued, run_due
from django_nobroker.transitions.unwanted import UNWANTED_DEAD
from tests.support.processes import alone
from tests.support.work import Quiet

from . import FIRST, PREVIOUS, run_in
from .rows import first

TAGS = ["dialect"]

PROGRAM = """
from django.core.management import call_command
from tests.releases.rows import {module}

call_command("migrate", verbosity=0)
{module}.write()
"""


def stored_values():
    """Return each value in the package's tables, by table and column, in the order of the rows."""
    values = {}
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            if table.startswith("nobroker_"):
                cursor.execute(f"SELECT * FROM {table} ORDER BY 1")
                rows = cursor.fetchall()
                for index, column in enumerate(cursor.description):
                    values[table, column[0]] = [row[index] for row in rows]
    return values


@alone
class StoredRowsTests(Quiet, TransactionTestCase):
    maxDiff = None

    def upgrade_from(self, release, module):
        """Let a release create its tables and write rows, and then migrate them."""
        self.addCleanup(call_command, "migrate", "nobroker", verbosity=0)
        call_command("migrate", "nobroker", "zero", verbosity=0)
        run_in(release, PROGRAM.format(module=module))
        before = stored_values()
        call_command("migrate", "nobroker", verbosity=0)
        after = stored_values()
        self.assertEqual({place: after[place] for place in before}, before)
        self.client.force_login(User.objects.create_superuser("operator"))
        for job in Job.objects.all():
            page = self.client.get(reverse("admin:nobroker_job_change", args=[job.pk]))
            self.assertContains(page, job.queue)

    def payloads_run(self, queue, **options):
        payloads = []
        run_due(queue, lambda job: payloads.append(job.payload), **options)
        return payloads

    def assert_jobs_open(self):
        ready = Job.objects.about("order:7").get()
        self.assertEqual((ready.payload, ready.priority, ready.max_attempts), (first.PAYLOAD, 5, 7))
        self.assertEqual(Queue("done").get("once").state, "done")
        self.assertFalse(Queue("done").enqueue("done", job_id="once").created)
        [dead] = Queue("dead").dlq()
        self.assertEqual(dead.error_class, f"{Reject.__module__}.Reject")
        self.assertIn("no such order", dead.failed_attempts.get().traceback)
        self.assertIn("timed out", Queue("retrying").jobs.get().last_error)

    def assert_jobs_run(self):
        self.assertEqual(self.payloads_run("ready"), [first.PAYLOAD, "second"])
        for queue in ("done", "dead", "cancelled", "retrying", "scheduled", "paused", "leased"):
            self.assertEqual(self.payloads_run(queue), [], queue)
        Job.objects.filter(queue__in=["dead", "cancelled"]).retry()
        Queue("paused").resume()
        Job.objects.filter(queue="leased").update(lease_expires_at=Ahead(-3600))
        call_command("nobroker", "recover", stdout=StringIO())
        for queue in ("dead", "cancelled", "retrying", "scheduled", "paused", "leased"):
            self.assertEqual(self.payloads_run(queue, skip_delays=True), [queue])

    def assert_tasks_open_and_run(self):
        jobs = enqueued(first.multiply, state=None)
        done, failed, ready = (first.multiply.get_result(str(job.pk)) for job in jobs)
        self.assertEqual(done.return_value, 6)
        self.assertIs(failed.errors[0].exception_class, TypeError)
        run_due("default")
        ready.refresh()
        self.assertEqual(ready.return_value, 20)

    def test_jobs_in_each_state_open_and_run(self):
        for release in (FIRST, PREVIOUS):
            with self.subTest(release):
                User.objects.all().delete()
                self.upgrade_from(release, "first")
                self.assert_jobs_open()
                if first.HAS_TASKS:
                    self.assert_tasks_open_and_run()
                self.assert_jobs_run()

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_gates_batches_steps_and_schedules_of_the_last_release_go_on(self):
        from .rows import previous

        self.upgrade_from(PREVIOUS, "previous")
        self.addCleanup(previous.calls.clear)
        schedule = Schedule.objects.get()
        self.assertEqual((schedule.task, schedule.jitter), (previous.note.module_path, 600))
        self.assertEqual(schedule.job_subject, "site")
        self.assertEqual(Job.objects.get(UNWANTED_DEAD).payload, "withdrawn")
        self.assertEqual(self.payloads_run("statements"), ["order:1", "mail"])

        # The stored keys are those that this release derives.
        previous.limited.enqueue("third", token="sk_live_0123456789")
        previous.debounced.enqueue("debounced")
        run_due("features")
        self.assertEqual(previous.calls, [])

        advance(3601)
        run_due("features")
        self.assertCountEqual(previous.calls, ["second", "debounced", 4, 5])
        [resumed] = enqueued(previous.resumable, state="done")
        result = previous.resumable.get_result(str(resumed.pk))
        self.assertEqual(result.return_value, ["paid", {"sum": 15}, "approved"])

        previous.calls.clear()
        transitions.resume_task("default", previous.held)
        run_due()
        self.assertCountEqual(previous.calls, ["held", "later", "after the batch", "clean-up"])
        [batch] = Batch.about("invoices")
        self.assertEqual((batch.name, batch.progress().done), ("Invoices", 2))
        [collected] = enqueued(previous.collect, state="done")
        result = previous.collect.get_result(str(collected.pk))
        self.assertEqual(result.return_value, ["now", "later"])

        # The rate's hour, the pause and the cancelled job's lease end, and then its grace period.
        previous.calls.clear()
        for seconds in (3600, 60):
            advance(seconds)
            run_due()
        self.assertCountEqual(previous.calls, ["third", "rested", "after the cancelled"])

        # The jobs of a failed call are marked to run alone.
        previous.calls.clear()
        run_due("items", skip_delays=True)
        self.assertCountEqual(previous.calls, [["first"], ["second"]])
