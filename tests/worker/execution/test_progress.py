"""Reports of progress inside a job's own transactions and loops, and beside locks."""

import copy
import io
import os
import warnings
from unittest import mock, skipIf, skipUnless

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import InterfaceError, OperationalError, connection, connections, transaction
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import LeaseLost, Queue, policy, sql
from django_nobroker.models import Job
from django_nobroker.transitions import reporting, settle
from tests.support.citus import not_on_citus
from tests.support.elsewhere import elsewhere
from tests.support.rows import locked_row
from tests.support.statements import execute, project_default
from tests.support.work import Quiet, eventually, fresh, work

TAGS = ["locks"]

on_servers = skipIf(connection.vendor == "sqlite", "SQLite has only one writer")
needs_own_sql = skipIf(type(sql.dialect(connection)) is sql.Dialect, "needs the database's own SQL")
sets_own_isolation = skipUnless(
    connection.vendor == "postgresql", "others set the level before the transaction"
)
# On SQLite, a library's thread would otherwise skip its write if the worker is slow with its own.
waits_for_worker = mock.patch("django_nobroker.sql.sqlite.PROBE_MILLISECONDS", 60_000)
SHORT_LOCK_WAIT = {
    "postgresql": "SET lock_timeout = 10",
    "mysql": "SET SESSION innodb_lock_wait_timeout = 1",
    "sqlite": "PRAGMA busy_timeout = 10",
}
REPEATABLE_READ = {
    "postgresql": "SET default_transaction_isolation = 'repeatable read'",
    "mysql": "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
}


def visible(job):
    """Return the progress that another session sees."""
    return elsewhere(Job.objects.values_list("progress", "progress_note").get, pk=job.pk)


def wait_for_renewer():
    """Wait for one full tick of the renewer, which is over once the next one begins."""
    with mock.patch.object(reporting, "unsaved", wraps=reporting.unsaved) as ticks:
        eventually(lambda: ticks.call_count >= 2)


def read_in_snapshot():
    execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    Group.objects.count()
    wait_for_renewer()


def report_twice(job):
    job.set_progress(0.25, "first")
    job.set_progress(0.5, "second")


@override_settings(NOBROKER={"MAX_ATTEMPTS": 1})
class ProgressCase(Quiet, TransactionTestCase):
    def finish(self, handler, state="done"):
        """Run one job, and return it as it has ended."""
        job = Queue().enqueue(1)
        work(handler)
        job = fresh(job)
        self.assertEqual(job.state, state, job.last_error)
        return job


class TransactionTests(ProgressCase):
    def report_and_watch(self, job):
        for fraction in (0.25, 0.5):
            job.set_progress(fraction, "rows")
            eventually(lambda fraction=fraction: visible(job) == (fraction, "rows"))

    @on_servers
    def test_report_is_visible_before_the_commit(self):
        self.finish(transaction.atomic(self.report_and_watch))

    @on_servers
    def test_report_in_a_step_is_visible_before_the_commit(self):
        self.finish(lambda job: job.step("import", self.report_and_watch, job))

    @on_servers
    def test_report_of_an_atomic_async_handler_is_visible_before_the_commit(self):
        @policy(atomic=True)
        async def handler(job):
            await job.aset_progress(0.5, "rows")
            await sync_to_async(eventually)(lambda: visible(job) == (0.5, "rows"))

        self.finish(handler)

    @on_servers
    def test_job_that_extend_returns_also_reports_without_a_lock(self):
        self.finish(lambda job: transaction.atomic(self.report_and_watch)(Queue().extend(job, 60)))

    @on_servers
    def test_cancel_does_not_wait_for_the_commit_and_the_next_report_raises(self):
        raised = []

        @transaction.atomic
        def handler(job):
            Group.objects.create(name="imported")
            job.set_progress(0.1)
            elsewhere(Queue().cancel, id=job.id)
            try:
                job.set_progress(0.2)
            except LeaseLost as error:
                raised.append(type(error))

        self.finish(handler, "cancelled")
        self.assertEqual((raised, Group.objects.count()), ([LeaseLost], 0))

    def test_last_report_is_saved_with_each_outcome(self):
        def report(job):
            with transaction.atomic():
                job.set_progress(0.5)
                job.set_progress(0.75, "last")

        def fail(job):
            report(job)
            raise ValueError

        def ack(job):
            with transaction.atomic():
                report(job)
                Queue().ack(job)

        atomic = policy(atomic=True)(lambda job: report(job))
        for handler, state in ((report, "done"), (fail, "dead"), (ack, "done"), (atomic, "done")):
            with self.subTest(handler.__name__):
                job = self.finish(handler, state)
                self.assertEqual((job.progress, job.progress_note), (0.75, "last"))

    def test_report_after_the_commit_replaces_a_deferred_one(self):
        def handler(job):
            with transaction.atomic():
                job.set_progress(0.5, "rows")
            job.set_progress(1, "mailed")

        self.assertEqual(self.finish(handler).progress_note, "mailed")

    def test_loop_replaces_the_reports_made_in_its_chunks(self):
        def handler(job):
            with job.each(Group.objects.all(), name="groups") as groups:
                for _ in groups:
                    job.set_progress(0.1, "inside")

        Group.objects.create(name="one")
        job = self.finish(handler)
        self.assertEqual((job.progress, job.progress_note), (1.0, "groups"))

    def test_copy_of_a_running_job_can_report(self):
        handler = transaction.atomic(lambda job: copy.deepcopy(job).set_progress(0.5))
        self.assertEqual(self.finish(handler).progress, 0.5)

    @skipIf(connection.vendor == "sqlite", "a fork inherits the locks of the worker's threads")
    @skipUnless(hasattr(os, "fork"), "needs fork()")
    def test_report_in_a_transaction_of_a_forked_child_is_saved(self):
        def handler(job):
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                pid = os.fork()
            if pid:
                os.waitpid(pid, 0)
                return
            with transaction.atomic():
                job.set_progress(0.5, "child")
            connection.close()

        self.assertEqual(self.finish(handler).progress_note, "child")


@sets_own_isolation
@needs_own_sql
class OwnIsolationTests(ProgressCase):
    def report(self, job):
        execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        job.set_progress(0.5)
        # What the worker does a moment later.
        if unsaved := reporting.unsaved([job]):
            elsewhere(reporting.save, "default", unsaved)

    def test_report_does_not_conflict_with_the_ack_or_checkpoint(self):
        for handler in (
            policy(atomic=True)(lambda job: self.report(job)),
            lambda job: job.step("report", self.report, job),
            transaction.atomic(lambda job: self.report(job) or Queue().ack(job)),
        ):
            self.assertEqual(self.finish(handler).progress, 0.5)

    def test_report_in_a_read_only_snapshot_is_visible_before_the_commit(self):
        def handler(job):
            job.step("name", lambda: "users.csv")
            with transaction.atomic():
                execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY")
                job.set_progress(0.5, "rows")
                eventually(lambda: visible(job) == (0.5, "rows"))

        self.finish(handler)

    def test_snapshot_does_not_hide_the_reports_of_later_transactions(self):
        def handler(job):
            transaction.atomic(self.report)(job)
            with transaction.atomic():
                job.set_progress(0.75, "rows")
                eventually(lambda: visible(job) == (0.75, "rows"))

        self.finish(handler)


@tag("driver")
@skipUnless(connection.vendor == "postgresql", "needs COPY")
@needs_own_sql
class CopyTests(ProgressCase):
    def load(self, job):
        class Source(io.StringIO):
            def read(self, size=-1):
                job.set_progress(0.5)
                if unsaved := reporting.unsaved([job]):
                    elsewhere(reporting.save, "default", unsaved)
                return super().read(size)

        statement, source = "COPY auth_group(name) FROM STDIN", Source("imported\n")
        with connection.cursor() as cursor:
            if connection.Database.__name__ == "psycopg2":
                cursor.copy_expert(statement, source)
            else:
                with cursor.copy(statement) as rows:
                    rows.write(source.read())

    @skipUnless(connection.Database.__name__ == "psycopg", "needs a pipeline")
    def test_pipeline_does_not_count_as_a_running_statement(self):
        with connection.cursor() as cursor, connection.connection.pipeline():
            cursor.execute("SELECT 1")
            self.assertFalse(sql.dialect(connection).in_statement(connection))

    def test_report_is_left_to_the_worker(self):
        self.assertEqual(self.finish(self.load).progress, 0.5)
        self.assertEqual(Group.objects.count(), 1)

    def test_report_in_a_snapshot_does_not_conflict_with_the_ack(self):
        @policy(atomic=True)
        def handler(job):
            execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            self.load(job)

        self.finish(handler)
        self.assertEqual(Group.objects.count(), 1)


class LockTests(ProgressCase):
    @not_on_citus("a session's lock timeout doesn't reach the jobs' node")
    def test_lock_timeout_does_not_fail_the_job(self):
        def handler(job):
            execute(SHORT_LOCK_WAIT[connection.vendor])
            with locked_row(job):
                job.set_progress(0.5, "kept")

        self.assertEqual(self.finish(handler).progress_note, "kept")

    @on_servers
    @needs_own_sql
    def test_renewal_since_the_snapshot_does_not_fail_the_job(self):
        @transaction.atomic
        def handler(job):
            Group.objects.create(name=str(Group.objects.count()))
            elsewhere(settle.extend, "default", [(job, 60)])
            job.set_progress(0.5, "kept")
            Group.objects.create(name="after")

        with project_default(REPEATABLE_READ[connection.vendor]):
            self.assertEqual(self.finish(handler).progress_note, "kept")
        self.assertEqual(Group.objects.count(), 2)

    @on_servers
    def test_read_only_snapshot_does_not_fail_the_job(self):
        @transaction.atomic
        def handler(job):
            execute("SET TRANSACTION READ ONLY")
            Group.objects.count()
            job.set_progress(0.5, "kept")
            Group.objects.count()

        with project_default(REPEATABLE_READ[connection.vendor]):
            self.assertEqual(self.finish(handler).progress_note, "kept")

    def test_loop_over_an_iterator_can_report_and_extend_while_others_write(self):
        def handler(job):
            for group in Group.objects.order_by("pk").iterator(chunk_size=1):
                elsewhere(Group.objects.filter(pk=group.pk).update, name=f"seen {group.pk}")
                job.set_progress(0.5, group.name)
                Queue().extend(job, 60)
                self.assertEqual(visible(job), (0.5, group.name))

        Group.objects.bulk_create(Group(name=name) for name in "abcd")
        self.assertEqual(self.finish(handler).progress_note, "d")

    def test_loop_over_an_iterator_learns_of_a_cancellation(self):
        reported = []

        def handler(job):
            for group in Group.objects.order_by("pk").iterator(chunk_size=1):
                job.set_progress(0.5)
                reported.append(group.name)
                elsewhere(Queue().cancel, id=job.id)

        Group.objects.bulk_create(Group(name=name) for name in "abcd")
        self.finish(handler, "cancelled")
        self.assertEqual(reported, ["a"])


class ThreadTests(ProgressCase):
    def stays_connected(self, job):
        job.set_progress(0.5)
        return connection.connection is not None

    @waits_for_worker
    def test_connection_that_a_report_opens_on_another_thread_is_closed(self):
        def handler(job):
            self.assertFalse(elsewhere(self.stays_connected, job))
            eventually(lambda: visible(job) == (0.5, ""))

        self.finish(handler)

    def test_reports_within_an_interval_share_one_connection(self):
        def report(job):
            with mock.patch.object(connections["default"], "connect", wraps=connection.connect):
                for number in range(1, 51):
                    job.set_progress(number / 50, f"part {number}")
                return connection.connect.call_count

        with mock.patch.object(reporting, "CHECK_EVERY", 3600):
            job = self.finish(lambda job: self.assertEqual(elsewhere(report, job), 1))
        self.assertEqual((job.progress, job.progress_note), (1.0, "part 50"))

    def test_every_later_report_raises_once_a_thread_has_seen_the_cancellation(self):
        raised = []

        def report(job):
            with self.assertRaises(LeaseLost):
                job.set_progress(0.5)
            raised.append(True)

        def handler(job):
            Queue().cancel(id=job.id)
            elsewhere(report, job)
            elsewhere(report, job)

        with mock.patch.object(reporting, "CHECK_EVERY", 3600):
            self.finish(handler, "cancelled")
        self.assertEqual(len(raised), 2)

    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3600})
    @mock.patch.object(reporting, "CHECK_EVERY", 0)
    @waits_for_worker
    def test_reports_and_cancellations_do_not_wait_for_a_renewal(self):
        raised = []

        def report(job):
            try:
                job.set_progress(0.5)
            except LeaseLost:
                raised.append(True)

        def handler(job):
            elsewhere(report, job)
            eventually(lambda: visible(job) == (0.5, ""))
            Queue().cancel(id=job.id)
            elsewhere(report, job)

        self.finish(handler, "cancelled")
        self.assertEqual(raised, [True])

    def report_while_refused(self, job):
        connection.close()
        refusal = OperationalError("the database system is starting up")
        with mock.patch.object(connections["default"], "get_new_connection", side_effect=refusal):
            job.set_progress(0.5, "refused")

    def test_refused_connection_of_a_library_does_not_fail_the_job(self):
        job = self.finish(lambda job: elsewhere(self.report_while_refused, job))
        self.assertEqual(job.progress_note, "refused")

    def test_refused_connection_of_the_handler_does_not_fail_the_job(self):
        self.assertEqual(self.finish(self.report_while_refused).progress_note, "refused")

    @sets_own_isolation
    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3600})
    def test_report_without_a_connection_does_not_fail_an_ack_in_a_later_snapshot(self):
        def handler(job):
            self.report_while_refused(job)
            with transaction.atomic():
                read_in_snapshot()
                Queue().ack(job)

        self.assertEqual(self.finish(handler).progress_note, "refused")

    @skipUnless(connection.vendor == "postgresql", "ends a session on the server")
    def test_lost_connection_fails_only_the_handlers_own_query(self):
        def handler(job):
            [(session,)] = execute("SELECT pg_backend_pid()")
            elsewhere(execute, f"SELECT pg_terminate_backend({session}, 60000)")
            job.set_progress(0.25)
            job.set_progress(0.5, "lost")
            with self.assertRaises((InterfaceError, OperationalError)):
                Group.objects.count()

        self.assertEqual(self.finish(handler).progress_note, "lost")

    @override_settings(NOBROKER={"VISIBILITY_TIMEOUT": 3})
    def test_handler_without_a_connection_learns_of_its_cancellation(self):
        raised = []

        def is_lost(job):
            try:
                self.report_while_refused(job)
            except LeaseLost:
                raised.append(True)
            return raised

        def handler(job):
            Queue().cancel(id=job.id)
            eventually(lambda: is_lost(job))

        self.finish(handler, "cancelled")
        self.assertEqual(raised, [True])

    def test_connection_is_closed_if_the_lease_is_lost(self):
        def report(job):
            with self.assertRaises(LeaseLost):
                job.set_progress(0.5)
            self.driver = connection.connection

        self.finish(lambda job: (Queue().cancel(id=job.id), elsewhere(report, job)), "cancelled")
        self.assertIsNone(self.driver)

    def test_other_connections_stay_open(self):
        def query_and_report(job):
            Group.objects.count()
            return self.stays_connected(job)

        def handler(job):
            self.assertTrue(self.stays_connected(job))
            self.assertTrue(elsewhere(query_and_report, job))

        self.finish(handler)


@override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3600})
@mock.patch.object(reporting, "CHECK_EVERY", 3600)
class BurstTests(ProgressCase):
    """A library's thread reports twice between two checks, and the handler goes on."""

    @waits_for_worker
    def test_only_the_first_report_is_written_before_a_renewal(self):
        def handler(job):
            elsewhere(report_twice, job)
            self.assertEqual(visible(job), (0.25, "first"))
            wait_for_renewer()
            self.assertEqual(visible(job), (0.25, "first"))

        self.assertEqual(self.finish(handler).progress_note, "second")

    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3})
    def test_last_report_shows_while_the_job_runs(self):
        def handler(job):
            elsewhere(report_twice, job)
            eventually(lambda: visible(job) == (0.5, "second"))

        self.finish(handler)

    @on_servers
    def test_report_in_a_later_transaction_does_not_wait_for_a_renewal(self):
        def handler(job):
            elsewhere(report_twice, job)
            with transaction.atomic():
                job.set_progress(0.75, "rows")
                eventually(lambda: visible(job) == (0.75, "rows"))

        self.finish(handler)

    @on_servers
    @needs_own_sql
    def test_reports_during_a_transaction_do_not_fail_its_ack_under_repeatable_read(self):
        @transaction.atomic
        def handler(job):
            Group.objects.count()
            elsewhere(report_twice, job)
            wait_for_renewer()
            self.assertEqual(visible(job), (None, ""))
            Queue().ack(job)

        with project_default(REPEATABLE_READ[connection.vendor]):
            self.assertEqual(self.finish(handler).progress_note, "second")

    @sets_own_isolation
    def test_ack_succeeds_in_a_later_snapshot(self):
        def handler(job):
            elsewhere(report_twice, job)
            # This supersedes the second report, and must not make the worker write any sooner.
            job.set_progress(0.75, "own")
            with transaction.atomic():
                read_in_snapshot()
                Queue().ack(job)

        self.assertEqual(self.finish(handler).progress_note, "own")

    @sets_own_isolation
    @needs_own_sql
    def test_step_is_saved_in_a_later_snapshot(self):
        def handler(job):
            elsewhere(report_twice, job)
            job.step("export", read_in_snapshot)

        self.assertEqual(self.finish(handler).progress_note, "second")

    @needs_own_sql
    def test_thread_does_not_wait_for_the_lock_of_its_handler(self):
        timeouts = []

        def note_timeout(execute, statement, *args):
            try:
                return execute(statement, *args)
            except OperationalError:
                # SQLite's probe for its lock is meant to fail.
                if statement != "BEGIN IMMEDIATE":
                    timeouts.append(statement)
                raise

        def report(job):
            short_wait = project_default(SHORT_LOCK_WAIT[connection.vendor])
            with short_wait, connection.execute_wrapper(note_timeout):
                report_twice(job)

        @transaction.atomic
        def handler(job):
            Queue().extend(job, 3600)
            elsewhere(report, job)

        self.assertEqual(self.finish(handler).progress_note, "second")
        self.assertEqual(timeouts, [])


@needs_own_sql
class CharacterSetTests(ProgressCase):
    def setUp(self):
        super().setUp()
        if connection.vendor == "postgresql":
            # A database in LATIN1 refuses the note with the same error.
            check = "CHECK (convert_to(progress_note, 'LATIN1') IS NOT NULL)"
            execute(f"ALTER TABLE nobroker_job ADD CONSTRAINT latin1_note {check}")
            self.addCleanup(execute, "ALTER TABLE nobroker_job DROP CONSTRAINT latin1_note")
        elif connection.vendor == "mysql" and connection.mysql_is_mariadb:
            self.enterContext(project_default("SET NAMES utf8mb3"))
        else:
            self.skipTest("stores any note")

    def test_note_that_cannot_be_stored_does_not_block_the_outcome(self):
        def report(job):
            elsewhere(job.set_progress, 0.25, "\N{PEAR}.png")
            elsewhere(job.set_progress, 0.5, "\N{PEAR}.jpg")

        @transaction.atomic
        def in_transaction(job):
            job.set_progress(0.5, "\N{PEAR}.jpg")

        @transaction.atomic
        def ack(job):
            report(job)
            Queue().ack(job)

        for handler in (report, in_transaction, ack):
            with self.subTest(handler.__name__):
                job = self.finish(handler)
                self.assertEqual((job.progress, job.progress_note), (0.5, "?.jpg"))
