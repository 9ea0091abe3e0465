"""Reports of progress from the threads of a library, and without a connection."""

from unittest import mock, skipUnless

from django.contrib.auth.models import Group
from django.db import InterfaceError, OperationalError, connection, connections, transaction
from django.test import override_settings, tag

from django_nobroker import LeaseLost, Queue
from django_nobroker.transitions import progress
from tests.support.dialects import needs_own_sql
from tests.support.elsewhere import elsewhere
from tests.support.progress import (
    REPEATABLE_READ,
    SHORT_LOCK_WAIT,
    ProgressCase,
    on_servers,
    sets_own_isolation,
    visible,
)
from tests.support.statements import execute, project_default
from tests.support.work import eventually

TAGS = ["locks"]

# On SQLite, a library's thread would otherwise skip its write if the worker is slow with its own.
waits_for_worker = mock.patch("django_nobroker.sql.sqlite.PROBE_MILLISECONDS", 60_000)


def wait_for_renewer():
    """Wait for one full tick of the renewer, which is over once the next one begins."""
    with mock.patch.object(progress, "unsaved", wraps=progress.unsaved) as ticks:
        eventually(lambda: ticks.call_count >= 2)


def read_in_snapshot():
    execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    Group.objects.count()
    wait_for_renewer()


def report_twice(job):
    job.set_progress(0.25, "first")
    job.set_progress(0.5, "second")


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

        with mock.patch.object(progress, "CHECK_EVERY", 3600):
            job = self.finish(lambda job: self.assertEqual(elsewhere(report, job), 1))
        self.assertEqual((job.progress, job.progress_note), (1.0, "part 50"))

    @tag("lengthy")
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

        with mock.patch.object(progress, "CHECK_EVERY", 3600):
            self.finish(handler, "cancelled")
        self.assertEqual(len(raised), 2)

    @tag("lengthy")
    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3600})
    @mock.patch.object(progress, "CHECK_EVERY", 0)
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

    @tag("lengthy")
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

    @tag("exhaustive", "locks")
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

    @tag("lengthy")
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
@mock.patch.object(progress, "CHECK_EVERY", 3600)
class BurstTests(ProgressCase):
    """A library's thread reports twice between two checks, and the handler goes on."""

    @waits_for_worker
    @tag("exhaustive", "locks")
    def test_only_the_first_report_is_written_before_a_renewal(self):
        def handler(job):
            elsewhere(report_twice, job)
            self.assertEqual(visible(job), (0.25, "first"))
            wait_for_renewer()
            self.assertEqual(visible(job), (0.25, "first"))

        self.assertEqual(self.finish(handler).progress_note, "second")

    @tag("exhaustive", "locks")
    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1, "VISIBILITY_TIMEOUT": 3})
    def test_last_report_shows_while_the_job_runs(self):
        def handler(job):
            elsewhere(report_twice, job)
            eventually(lambda: visible(job) == (0.5, "second"))

        self.finish(handler)

    @tag("dialect")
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
                # The probes of SQLite and MariaDB for a lock are meant to fail, and don't wait.
                if not statement.endswith(("BEGIN IMMEDIATE", " NOWAIT")):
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
