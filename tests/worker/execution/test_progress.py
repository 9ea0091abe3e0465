"""Reports of progress inside a job's own transactions and loops, and beside locks."""

import copy
import io
import os
import warnings
from unittest import skipIf, skipUnless

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import tag

from django_nobroker import LeaseLost, Queue, policy, sql
from django_nobroker.transitions import progress, settle
from tests.support.citus import not_on_citus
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
from tests.support.rows import locked_row
from tests.support.statements import execute, project_default
from tests.support.work import eventually

TAGS = ["locks"]


@tag("dialect")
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

    @tag("exhaustive", "locks")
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

    @tag("lengthy")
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
        if unsaved := progress.unsaved([job]):
            elsewhere(progress.save, "default", unsaved)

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
                if unsaved := progress.unsaved([job]):
                    elsewhere(progress.save, "default", unsaved)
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


@tag("dialect")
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

    @tag("lengthy")
    def test_loop_over_an_iterator_can_report_and_extend_while_others_write(self):
        def handler(job):
            for group in Group.objects.order_by("pk").iterator(chunk_size=1):
                elsewhere(Group.objects.filter(pk=group.pk).update, name=f"seen {group.pk}")
                job.set_progress(0.5, group.name)
                Queue().extend(job, 60)
                self.assertEqual(visible(job), (0.5, group.name))

        Group.objects.bulk_create(Group(name=name) for name in "abcd")
        self.assertEqual(self.finish(handler).progress_note, "d")

    @tag("lengthy")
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


@needs_own_sql
@tag("dialect")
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
