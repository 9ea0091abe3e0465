"""Tables that are made, changed by another release, and made again."""

import contextlib
import io
from importlib import import_module
from unittest import skipUnless

from django.apps import apps
from django.core.management import call_command
from django.db import connection
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.utils import translation

from django_nobroker import Queue, conf, transitions
from django_nobroker.conf import QueueOptions
from django_nobroker.models import FORMAT_VERSION, Job
from django_nobroker.sql import table_version
from tests.support.rows import HOUR, alter, bring_forward, expire, insert, snapshot
from tests.support.work import Quiet, states, work

queue = Queue()


def execute(statement, params=None):
    with connection.cursor() as cursor:
        cursor.execute(statement, params)
        return cursor.fetchall() if cursor.description else None


def nothing(job):
    pass


@tag("exhaustive", "locks")
class MigrationTests(TestCase):
    @override_settings(NOBROKER={"MAX_ATTEMPTS": 9, "QUEUES": {"a": {}, "b": {"KEEP_DONE": 0}}})
    def test_no_migration_is_needed_for_any_language_or_time_zone(self):
        for language in ("de", "ar", "zh-hans"):
            for use in (True, False):
                with (
                    self.subTest(language=language, use=use),
                    override_settings(LANGUAGE_CODE=language, USE_I18N=use, USE_TZ=use),
                    translation.override(language),
                ):
                    call_command("makemigrations", check=True, dry_run=True, verbosity=0)


class ThereAndBackTests(Quiet, TransactionTestCase):
    @tag("exhaustive", "locks")
    def test_migrating_to_zero_and_back_gives_working_tables(self):
        queue.enqueue_many(range(5))
        try:
            call_command("migrate", "nobroker", "zero", verbosity=0)
        finally:
            call_command("migrate", "nobroker", verbosity=0)
        self.assertEqual(table_version.version("default"), FORMAT_VERSION)
        jobs = [queue.enqueue(1), *queue.enqueue_many([2, 3]), queue.enqueue(4, job_id="key")]
        ids = [job.id for job in jobs]
        self.assertEqual(sorted(set(ids)), ids)
        insert("5")
        self.assertEqual(work(nothing).succeeded, 5)
        queue.purge()
        self.assertGreater(queue.enqueue(1).id, ids[-1])


class NewerTablesTests(Quiet, TransactionTestCase):
    """This release on tables that a newer one has migrated."""

    @contextlib.contextmanager
    def any_state(self):
        """Let a job be in a state that this release does not know."""
        plain_check = import_module("django_nobroker.migrations.0022_plain_job_check")
        names = {"nobroker_job_state_known", "nobroker_job_end_dated"}
        constraints = [one for one in Job._meta.constraints if one.name in names]
        if connection.vendor == "postgresql":
            # One check stands for all there.
            execute(f"ALTER TABLE nobroker_job DROP CONSTRAINT {plain_check.NAME}")
        elif connection.vendor == "sqlite":
            execute("PRAGMA ignore_check_constraints = ON")
        else:
            with connection.schema_editor() as editor:
                for constraint in constraints:
                    editor.remove_constraint(Job, constraint)
        try:
            yield
        finally:
            Job.objects.filter(state__startswith="parked").delete()
            if connection.vendor == "sqlite":
                execute("PRAGMA ignore_check_constraints = OFF")
            else:
                with connection.schema_editor() as editor:
                    plain_check.use_plain_check(None, editor)
                    for constraint in constraints if connection.vendor == "mysql" else ():
                        editor.add_constraint(Job, constraint)

    @tag("lengthy")
    def test_job_in_an_unknown_state_is_left_alone(self):
        with self.any_state():
            parked = queue.enqueue(1, job_id="parked")
            alter(parked, state="parked")
            before = snapshot(parked)
            queue.enqueue_many(range(9))
            held, expired = queue.lease(2)
            queue.nack(held, error="no", delay=0)
            expire(expired)
            bring_forward(held)
            self.assertEqual(work(nothing).succeeded, 8)
            transitions.reap("default", conf.current().options, in_touch=HOUR)
            self.assertEqual(states(expired), ["ready"])
            bring_forward(expired)
            self.assertEqual(work(nothing).succeeded, 1)
            transitions.prune("default", QueueOptions(keep_done=0.0, keep_dead=0.0), {})
            for operation in (transitions.cancel, transitions.requeue):
                self.assertEqual(operation(Job.objects.filter(pk=parked.pk)), 0)
            self.assertFalse(queue.enqueue(2, job_id="parked").created)
            self.assertEqual(snapshot(parked), before)
            self.assertEqual([job.state for job in queue.list_jobs()], ["parked"])
            call_command("nobroker_stats", stdout=io.StringIO())

    def test_unknown_column_does_not_break_the_worker(self):
        execute("ALTER TABLE nobroker_job ADD COLUMN later integer DEFAULT 7 NOT NULL")
        execute("ALTER TABLE nobroker_attempt ADD COLUMN later integer DEFAULT 7 NOT NULL")
        try:
            one, keyed = queue.enqueue(1), queue.enqueue(2, job_id="key")
            self.assertFalse(queue.enqueue(2, job_id="key").created)
            many = queue.enqueue_many([3, 4])
            insert("5")
            self.assertEqual(work(nothing).succeeded, 5)
            self.assertEqual(states(one, keyed, *many), ["done"] * 4)
            dead = Queue(max_attempts=1).enqueue(6)
            self.assertEqual(work(lambda job: 1 / 0).dead, 1)
            self.assertEqual(queue.requeue_dead(), 1)
            self.assertEqual(dead.failed_attempts.count(), 1)
            self.assertEqual(set(execute("SELECT later FROM nobroker_job")), {(7,)})
        finally:
            execute("ALTER TABLE nobroker_job DROP COLUMN later")
            execute("ALTER TABLE nobroker_attempt DROP COLUMN later")


@skipUnless(connection.vendor == "mysql", "only MySQL and MariaDB have row formats")
class RowFormatTests(TransactionTestCase):
    """Where rows are compact, no column of an index may have more than 767 bytes."""

    def test_compact_job_table_is_converted_by_the_migration(self):
        Queue("compact").enqueue("kept")
        call_command("migrate", "nobroker", "0007", verbosity=0)
        execute("ALTER TABLE nobroker_job ROW_FORMAT=COMPACT, FORCE")
        call_command("migrate", "nobroker", verbosity=0)
        self.assertIn("ROW_FORMAT=DYNAMIC", execute("SHOW CREATE TABLE nobroker_job")[0][1])
        self.assertEqual(Queue("compact").lease_one().payload, "kept")

    def test_every_other_table_can_be_compact(self):
        models = apps.get_app_config("nobroker").get_models()
        tables = {model._meta.db_table for model in models} - {"nobroker_job"}
        for table in tables:
            for form in ("COMPACT", "REDUNDANT", "DYNAMIC"):
                with self.subTest(table=table, form=form):
                    execute(f"ALTER TABLE {table} ROW_FORMAT={form}, FORCE")
            execute(f"ALTER TABLE {table} ROW_FORMAT=DEFAULT, FORCE")

    def test_indexes_fit_the_limits_of_every_row_format(self):
        widths = execute(
            "SELECT s.index_name, CAST(SUM(c.character_octet_length) AS SIGNED),"
            " MAX(c.character_octet_length) FROM information_schema.statistics s"
            " JOIN information_schema.columns c USING (table_schema, table_name, column_name)"
            " WHERE table_schema = DATABASE() AND table_name LIKE 'nobroker%%'"
            " AND c.character_octet_length IS NOT NULL GROUP BY s.index_name, table_name"
        )
        self.assertLessEqual(max(column for _, _, column in widths), 767)
        # InnoDB's limit with 8 KiB pages.
        self.assertLessEqual(max(width for _, width, _ in widths), 1536)
