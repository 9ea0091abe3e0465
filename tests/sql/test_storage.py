"""What `compact()` gives back to the server, and the autovacuum settings of the tables."""

import secrets
import threading
from pathlib import Path
from unittest import mock, skipIf, skipUnless

from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.db.migrations import RunSQL
from django.db.migrations.state import ProjectState
from django.test import TransactionTestCase, tag

from django_nobroker import Job, Queue, sql
from django_nobroker.db.clock import Now
from django_nobroker.models import Attempt, Step
from django_nobroker.sql import mysql, reclaiming, reindexing, shared
from django_nobroker.sql.migrating import RepeatableMigration
from tests.support import DEADLINE
from tests.support.dialects import IS_PLAIN
from tests.support.elsewhere import Elsewhere
from tests.support.statements import execute
from tests.support.work import eventually, work

postgresql = skipUnless(sql.dialect(connection).name == "PostgreSQL", "needs PostgreSQL")
INVALID = "SELECT 1 FROM pg_index WHERE indrelid = 'nobroker_job'::regclass AND NOT indisvalid"
WAITING = """SELECT pid FROM pg_stat_activity
WHERE datname = current_database() AND wait_event_type = 'Lock' AND starts_with(query, '{}')"""


def add_done_jobs(payloads):
    Queue().enqueue_many(payloads)
    Job.objects.update(state="done", finished_at=Now())


@skipUnless(sql.dialect(connection).name == "MySQL", "needs MySQL or MariaDB")
class SizeTests(TransactionTestCase):
    def test_compact_reports_current_sizes(self):
        expiry = "SHOW VARIABLES LIKE 'information_schema_stats_expiry'"
        usual = execute(expiry)
        add_done_jobs(["x" * 4000] * 500)
        execute("ANALYZE TABLE nobroker_job")
        result = Queue().compact()
        self.assertLess(result.bytes_after, result.bytes_before / 2)
        self.assertEqual(execute(expiry), usual)

    def test_sizes_are_estimated_without_access_to_the_files(self):
        with mock.patch.object(mysql, "_file_sizes", return_value=[]):
            self.test_compact_reports_current_sizes()


@skipIf(IS_PLAIN, "the plain ORM reclaims nothing")
class ReclaimTests(TransactionTestCase):
    def setUp(self):
        """Store 3 MB in the attempts of a done job, and as much in its steps."""
        add_done_jobs([1])
        job = Job.objects.get()
        with transaction.atomic():
            for n in range(100):
                text = secrets.token_hex(15_000)
                Attempt.objects.create(job=job, fence=n, number=n + 1, message=text)
                Step.objects.create(job=job, name=str(n), kind="step", value=text)

    @tag("lengthy")
    def test_sizes_include_attempts_and_steps(self):
        result = Queue().compact()
        self.assertGreater(result.bytes_before, 6_000_000)
        self.assertFalse(Step.objects.exists())
        # On PostgreSQL, the transactions of parallel tests can keep VACUUM from removing rows.
        if connection.vendor != "postgresql":
            self.assertGreater(result.bytes_before - result.bytes_after, 5_000_000)

    @skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_sizes_are_those_of_the_file_and_its_wal(self):
        files = [Path(f"{connection.settings_dict['NAME']}{end}") for end in ("", "-wal")]
        before = sum(file.stat().st_size for file in files)
        result = Queue().compact()
        self.assertEqual(result.bytes_before, before)
        self.assertEqual([file.stat().st_size for file in files], [result.bytes_after, 0])

    @skipUnless(connection.vendor != "postgresql", "see ReindexTests")
    @mock.patch.object(reclaiming, "TRIES", 1)
    @tag("exhaustive", "locks")
    def test_long_reader_makes_compact_give_up(self):
        timeout, left = {
            "sqlite": ("PRAGMA busy_timeout", "the database file"),
            "mysql": ("SELECT @@lock_wait_timeout", "nobroker_job"),
        }[connection.vendor]
        usual = execute(timeout)
        if connection.vendor == "sqlite":
            # Most of the file stays in use.
            Queue().enqueue_many(["x" * 1_000_000] * 8)
            execute("VACUUM")
        self.begin_reading()
        with self.assertLogs("django_nobroker") as logs:
            self.assertEqual(Queue().compact().removed, 1)
        self.assertRegex(logs.output[0], f"{left}.* not reclaimed, because another transaction")
        self.assertEqual(execute(timeout), usual)

    @tag("lengthy")
    @skipUnless(connection.vendor == "sqlite", "needs SQLite")
    @mock.patch.object(reclaiming, "TRIES", 1)
    def test_mostly_free_file_shrinks_beside_a_replicator(self):
        execute("PRAGMA wal_checkpoint(TRUNCATE)")
        reader = self.begin_reading()
        with self.assertLogs("django_nobroker") as logs:
            Queue().compact()
        self.assertIn("will shrink at the first checkpoint", logs.output[0])
        reader.close()
        execute("PRAGMA wal_checkpoint(PASSIVE)")
        self.assertLess(Path(connection.settings_dict["NAME"]).stat().st_size, 3_000_000)

    def begin_reading(self):
        reader = connection.copy()
        self.addCleanup(reader.close)
        with reader.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("SELECT COUNT(*) FROM nobroker_job")
        return reader


@postgresql
class ReindexTests(TransactionTestCase):
    def hold_transaction(self):
        """Keep a write to the job table uncommitted until the returned function is called."""
        has_begun, may_end = threading.Event(), threading.Event()

        @transaction.atomic
        def hold():
            Queue("held").enqueue(1)
            has_begun.set()
            may_end.wait(DEADLINE)

        self.addCleanup(Elsewhere(hold).answer)
        self.addCleanup(may_end.set)
        has_begun.wait(DEADLINE)
        return may_end.set

    def hold_late_transaction(self):
        """The same, as if the transaction had begun just after `compact()` looked for any."""
        self.enterContext(mock.patch.object(reindexing, "_wait_for_transactions"))
        return self.hold_transaction()

    def test_indexes_shrink(self):
        add_done_jobs(range(5000))
        size = "SELECT pg_indexes_size('nobroker_job')"
        [[before]] = execute(size)
        with self.assertNoLogs("django_nobroker"):
            Queue().compact()
        self.assertLess(execute(size)[0][0], before / 2)
        self.assertFalse(execute(INVALID))

    def test_jobs_are_enqueued_and_run_during_a_rebuild(self):
        commit = self.hold_late_transaction()
        compact = Elsewhere(Queue().compact)
        eventually(lambda: execute(WAITING.format("REINDEX")))
        Queue().enqueue(1, job_id="key")
        work(lambda job: None)
        self.assertEqual(Queue().stats().done, 1)
        commit()
        compact.answer()
        self.assertFalse(execute(INVALID))

    def test_taken_key_that_on_conflict_misses_is_not_an_error(self):
        first = Queue().enqueue(1, job_id="key")
        with mock.patch.object(shared, "UNLESS_TAKEN", ""):
            self.assertEqual(Queue().enqueue(2, job_id="key").id, first.id)
            with transaction.atomic():
                self.assertEqual(Queue().enqueue(3, job_id="key").id, first.id)

    def test_deadlock_with_another_rebuild_is_not_an_error(self):
        def deadlock(execute, statement, *args):
            if statement.startswith("VACUUM"):
                statement = "DO $$ BEGIN RAISE deadlock_detected; END $$"
            return execute(statement, *args)

        add_done_jobs([1])
        with connection.execute_wrapper(deadlock):
            self.assertEqual(Queue().compact().removed, 1)

    def test_long_transaction_skips_the_rebuild(self):
        add_done_jobs([1])
        self.hold_transaction()
        with (
            mock.patch.object(reindexing, "TRANSACTION_WAIT", 0.1),
            self.assertLogs("django_nobroker") as logs,
        ):
            self.assertEqual(Queue().compact().removed, 1)
        self.assertIn("a transaction has been open", logs.output[0])
        self.assertFalse(execute(INVALID))

    def test_rebuild_that_times_out_leaves_no_invalid_index(self):
        def compact():
            execute("SET lock_timeout = '200ms'")
            Queue().compact()
            return execute("SHOW lock_timeout")[0][0]

        commit = self.hold_late_transaction()
        with self.assertLogs("django_nobroker") as logs:
            other = Elsewhere(compact)
            outlasts = " AND query_start < now() - interval '300 ms'"
            eventually(lambda: execute(WAITING.format("DROP INDEX") + outlasts))
            commit()
            self.assertEqual(other.answer(), "200ms")
        self.assertIn("were not all rebuilt", logs.output[0])
        self.assertFalse(execute(INVALID))

    def test_leftover_of_a_killed_rebuild_is_dropped(self):
        commit = self.hold_transaction()
        killed = Elsewhere(execute, "REINDEX INDEX CONCURRENTLY nobroker_job_lane")
        eventually(lambda: execute(WAITING.format("REINDEX")))
        execute(f"SELECT pg_cancel_backend(pid) FROM ({WAITING.format('REINDEX')}) AS waiting")
        self.assertRaises(DatabaseError, killed.answer)
        commit()
        self.assertTrue(execute(INVALID))
        Queue().compact()
        self.assertFalse(execute(INVALID))

    def test_role_that_does_not_own_the_table_still_deletes(self):
        role = f"{connection.settings_dict['NAME']}_guest"
        try:
            execute(f"DROP ROLE IF EXISTS {role}; CREATE ROLE {role}")
        except DatabaseError:
            self.skipTest("needs the right to create roles")
        self.addCleanup(execute, f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
        add_done_jobs([1])
        execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
        execute(f"SET ROLE {role}")
        with self.assertLogs("django_nobroker") as logs:
            self.assertEqual(Queue().compact().removed, 1)
        self.assertIn("doesn't own the table", logs.output[0])


@postgresql
class HiddenActivityTests(TransactionTestCase):
    """The role that owns the job table may not read pg_stat_activity."""

    def setUp(self):
        if execute("SHOW is_superuser")[0][0] != "on":
            self.skipTest("needs a superuser")
        self.addCleanup(
            execute,
            "RESET ROLE; GRANT SELECT ON pg_stat_activity TO PUBLIC;"
            "ALTER TABLE nobroker_job OWNER TO CURRENT_USER",
        )
        execute("REVOKE SELECT ON pg_stat_activity FROM PUBLIC")
        execute("ALTER TABLE nobroker_job OWNER TO pg_database_owner; SET ROLE pg_database_owner")

    def test_migration_can_alter_the_job_table(self):
        migration = RepeatableMigration("9999_test", "nobroker")
        migration.operations = [RunSQL("ALTER TABLE nobroker_job ADD COLUMN added int")]
        with transaction.atomic():
            with connection.schema_editor() as editor:
                migration.apply(ProjectState(), editor)
            self.assertFalse(execute("SELECT added FROM nobroker_job"))
            transaction.set_rollback(True)

    def test_compact_says_why_it_rebuilds_no_index(self):
        with self.assertLogs("django_nobroker") as logs:
            reindexing.rebuild_indexes(connection, "nobroker_job")
        self.assertIn("pg_stat_activity", logs.output[0])


@postgresql
class AutovacuumTests(TransactionTestCase):
    def settings_of(self, table):
        [[options]] = execute(f"SELECT reloptions FROM pg_class WHERE oid = '{table}'::regclass")
        return {option for option in options or [] if option.startswith("autovacuum")}

    def test_tables_with_short_lived_rows_have_the_job_tables_settings(self):
        wanted = self.settings_of("nobroker_job")
        self.assertIn("autovacuum_vacuum_scale_factor=0.01", wanted)
        for name in ("attempt", "batch", "celery", "key", "step", "ticket"):
            with self.subTest(name):
                self.assertEqual(self.settings_of(f"nobroker_{name}"), wanted)

    def test_migration_keeps_an_operators_settings(self):
        self.addCleanup(call_command, "migrate", verbosity=0)
        call_command("migrate", "nobroker", "0017", verbosity=0)
        change = "ALTER TABLE nobroker_step SET (autovacuum_vacuum_threshold = {})"
        self.addCleanup(execute, change.format(1000))
        execute(change.format(7))
        execute("ALTER TABLE nobroker_step RESET (autovacuum_vacuum_scale_factor)")
        call_command("migrate", verbosity=0)
        self.assertLessEqual(
            {"autovacuum_vacuum_threshold=7", "autovacuum_vacuum_scale_factor=0.01"},
            self.settings_of("nobroker_step"),
        )
