"""nobroker ukue. UKUE_JOBS=100000 runs the tests with kills at full size."""

import io
import json
import os
import signal
import sqlite3
import tempfile
from contextlib import chdir, closing
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

from django.core.management import CommandError, call_command
from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue, transitions
from django_nobroker.models import Format
from django_nobroker.signals import job_enqueued
from django_nobroker.sql import table_version
from django_nobroker.ukue.file import NEVER, UkueFile, open_file
from django_nobroker.ukue.importing import Import
from tests.concurrency.stage import ProcessTestCase
from tests.support.processes import finish, spawn
from tests.support.rows import insert

JOBS = int(os.environ.get("UKUE_JOBS", 3000))


class Killed(BaseException):
    pass


class FileMixin:
    def setUp(self):
        super().setUp()
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "my jobs?.ukue"
        with open_file(self.path, create=True):
            self.queue = Queue("mail")

    def sql(self, statement, *params):
        with closing(sqlite3.connect(self.path, timeout=60, isolation_level=None)) as file:
            return file.execute(statement, params).fetchall()

    def add(self, **columns):
        columns = {"queue": "mail", "payload": b"{}", **columns}
        marks = ", ".join("?" * len(columns))
        self.sql(
            f"INSERT INTO ukue_jobs ({', '.join(columns)}) VALUES ({marks})", *columns.values()
        )

    def in_file(self, column="id"):
        return [value for (value,) in self.sql(f"SELECT {column} FROM ukue_jobs ORDER BY id")]

    def ukue(self, direction, *args, code=0):
        """Run the command, assert its exit code, and return all of its output."""
        out, found = io.StringIO(), 0
        try:
            call_command("nobroker", "ukue", direction, self.path, *args, stdout=out, stderr=out)
        except CommandError as error:
            found = error.returncode
            out.write(str(error))
        self.assertEqual(found, code, out.getvalue())
        return out.getvalue()


@tag("exhaustive")
class ImportTests(FileMixin, TestCase):
    def test_import_keeps_the_job_fields(self):
        self.add(payload='{"to": "Zoë"}', priority=7, attempts=2, max_attempts=4, run_at=1500)
        self.add(state="dead", last_error="bounced", updated_at=2000)
        self.assertEqual(self.ukue("import"), "2 jobs imported.\n")
        job = self.queue.lease_one()
        found = (job.payload, job.priority, job.attempts, job.max_attempts)
        self.assertEqual(found, ({"to": "Zoë"}, 7, 3, 4))
        self.assertEqual(job.available_at, datetime.fromtimestamp(1.5, UTC))
        [dead] = self.queue.dlq()
        self.assertEqual((dead.last_error, dead.finished_at.timestamp()), ("bounced", 2))
        self.assertEqual(self.in_file(), [])
        self.assertFalse(Format.objects.filter(key__startswith="ukue:"))

    def test_running_and_done_jobs_stay(self):
        self.add(state="done")
        self.add(state="running", lease_until=NEVER, token="theirs")
        self.add(state="running", lease_until=1, attempts=1)
        self.add(state="running", attempts=10)
        answer = json.loads(self.ukue("import", "--json"))
        self.assertEqual(answer, {"imported": 2, "running": 1, "problems": []})
        self.assertEqual(self.in_file("token"), [None, "theirs"])
        self.assertEqual([job.state for job in self.queue.list_jobs()], ["dead", "ready"])

    def test_import_waits_for_a_locked_file(self):
        self.add()
        writer = self.enterContext(closing(sqlite3.connect(self.path)))
        writer.execute("BEGIN IMMEDIATE")
        with mock.patch("django_nobroker.ukue.file.BUSY_TIMEOUT", 0):
            self.assertIn("locked", self.ukue("import", code=2))
        with mock.patch("django_nobroker.ukue.file.time", sleep=lambda seconds: writer.commit()):
            self.assertEqual(self.ukue("import"), "1 job imported.\n")

    def test_import_can_be_limited_to_a_queue(self):
        self.add()
        self.add(queue="other")
        self.ukue("import", "-q", "mail")
        self.assertEqual(self.in_file("queue"), ["other"])

    def test_jobs_that_cannot_be_stored_stay(self):
        self.add(queue="e mail\x1b")
        self.add(queue=b"\xff")
        self.add(run_at="tomorrow")
        self.add(payload=b"x" * 9 * 2**20)
        before = self.sql("SELECT * FROM ukue_jobs")
        self.add()
        output = self.ukue("import", code=1)
        for text in (r"'e mail\x1b'", "Job 3 in queue mail", "Job 4 in", "1 job imported"):
            self.assertIn(text, output)
        self.assertEqual(self.sql("SELECT * FROM ukue_jobs"), before)

    def test_extreme_values_are_clamped(self):
        self.add(payload=5, max_attempts=2**62, run_at=2**62, created_at=-1, last_error=b"\0\xff")
        self.ukue("import")
        self.assertEqual((Job.objects.get().payload, self.queue.stats().delayed), ("5", 1))

    def test_import_applies_the_queues_gates(self):
        self.add(payload='{"shop": 1}', state="dead")
        self.add(payload='{"shop": 1}', run_at=4_000_000_000_000)
        for payload in ('{"shop": 1}', '{"shop": 1}', "no shop"):
            self.add(payload=payload)
        gates = {"limit": Limit(1, key="shop:{shop}")}
        with self.settings(NOBROKER={"QUEUES": {"mail": {"GATES": gates}}}):
            self.assertIn("Job 5 in queue mail stays", self.ukue("import", code=1))
            for _ in range(3):
                [job] = self.queue.lease(5)
                self.queue.requeue_dead()
                self.queue.ack(job)
            self.assertEqual(self.queue.lease(5), [])

    def test_import_sends_job_enqueued(self):
        jobs = []

        def receiver(job, **kwargs):
            jobs.append(job)

        job_enqueued.connect(receiver)
        self.addCleanup(job_enqueued.disconnect, receiver)
        self.add()
        self.add(state="dead")
        with self.captureOnCommitCallbacks(execute=True):
            self.ukue("import")
        self.assertEqual(jobs, self.queue.list_jobs("ready"))

    def test_import_killed_before_the_insert_loses_nothing(self):
        self.add(state="dead")
        with mock.patch.object(UkueFile, "reserved", side_effect=Killed), self.assertRaises(Killed):
            self.ukue("import")
        self.ukue("import")
        self.assertEqual((Job.objects.get().state, self.in_file()), ("dead", []))

    def test_import_killed_after_the_insert_repeats_nothing(self):
        self.add()
        kill = mock.patch.object(UkueFile, "delete_reserved", side_effect=Killed)
        with kill, self.assertRaises(Killed):
            self.ukue("import")
        self.assertEqual(self.in_file("lease_until"), [NEVER])
        # The job may be run and deleted before the import is started again.
        self.assertEqual(self.queue.purge(), 1)
        self.ukue("import")
        self.assertEqual((Job.objects.count(), self.in_file()), (0, []))

    def test_concurrent_importers_move_a_job_once(self):
        def move_late(token):
            self.ukue("import")
            return Import._move_batch(slow, token)

        self.add()
        with open_file(self.path) as file:
            slow = Import(file, "default")
            slow._move_batch = move_late
            self.assertEqual(sum(slow.run()), 0)
        self.assertEqual(Job.objects.count(), 1)


class ExportTests(FileMixin, TestCase):
    def test_export_creates_the_file(self):
        self.path.unlink()
        self.queue.enqueue_many([{"to": 1}, "text"])
        self.assertEqual(self.ukue("export", "-q", "mail"), "2 jobs exported.\n")
        self.assertEqual(self.in_file("payload"), [b'{"to":1}', b"text"])
        self.assertEqual(self.sql("PRAGMA journal_mode"), [("wal",)])
        self.assertEqual(self.sql("PRAGMA application_id"), [(1969976677,)])
        self.assertFalse(Job.objects.exists())

    def test_import_and_export_round_trip(self):
        self.add(payload=' {"a": "🍐"}\n'.encode(), state="dead", last_error="bounced")
        self.add(payload=b"\x00\xff", priority=-3, attempts=1, run_at=4_000_000_000_123)
        before = [row[1:] for row in self.sql("SELECT * FROM ukue_jobs")]
        self.ukue("import")
        self.ukue("export", "-q", "mail")
        self.assertEqual([row[1:] for row in self.sql("SELECT * FROM ukue_jobs")], before)

    def test_tasks_running_jobs_and_other_queues_stay(self):
        self.queue.enqueue(1)
        self.queue.lease_one()
        insert(queue="mail", task="shop.tasks.bill")
        insert(queue="other")
        self.assertIn("1 running job left", self.ukue("export", "-q", "mail"))
        self.assertEqual((Job.objects.count(), self.in_file()), (3, []))

    def test_jobs_with_gates_or_expiry_stay(self):
        self.queue.enqueue(1, limit=Limit(1, key="smtp"))
        self.queue.enqueue(2, expires=3600)
        Queue("other").enqueue(4, after=[self.queue.enqueue(3)])
        self.assertIn("cannot enforce", self.ukue("export", "-q", "mail", code=1))
        self.assertEqual((Job.objects.count(), self.in_file()), (4, []))

    def test_export_from_a_paused_queue_is_refused(self):
        self.queue.enqueue(1)
        transitions.pause("default", "mail")
        self.assertIn("paused", self.ukue("export", "-q", "mail", code=1))
        self.assertEqual(self.in_file(), [])

    def test_failed_write_loses_nothing(self):
        self.queue.enqueue_many([1, 2])
        self.sql("CREATE UNIQUE INDEX one_job ON ukue_jobs (queue)")
        self.ukue("export", "-q", "mail", code=2)
        self.assertEqual((Job.objects.count(), self.in_file()), (2, []))

    def test_name_is_never_special_to_sqlite(self):
        folder = self.path.parent
        for name in (":memory:", "file:jobs?mode=memory"):
            with self.subTest(name), chdir(folder):
                self.queue.enqueue(1)
                self.path = name
                self.ukue("export", "-q", "mail")
                self.path = folder / name
                self.assertEqual(self.in_file("payload"), [b"1"])

    @tag("lengthy")
    def test_follow_creates_a_new_file_after_a_move(self):
        shipped = self.path.with_name("shipped.ukue")

        def sleep(seconds):
            if shipped.exists():
                raise Killed
            self.path.rename(shipped)
            self.queue.enqueue(2)

        self.queue.enqueue(1)
        between_passes = mock.patch("django_nobroker.management.verbs.ukue.time", sleep=sleep)
        with between_passes, self.assertRaises(Killed):
            self.ukue("export", "-q", "mail", "--follow")
        self.assertEqual(self.in_file("payload"), [b"2"])
        self.path = shipped
        self.assertEqual(self.in_file("payload"), [b"1"])

    def test_export_requires_a_queue(self):
        self.assertIn("-q NAME", self.ukue("export", code=2))


class RefusalTests(FileMixin, TestCase):
    def assert_refused(self, message):
        self.queue.enqueue(1)
        before = self.path.read_bytes()
        for direction in ("import", "export"):
            self.assertIn(message, self.ukue(direction, "-q", "mail", code=2))
        self.assertEqual(self.path.read_bytes(), before)
        self.assertEqual(list(self.path.parent.iterdir()), [self.path])
        self.assertEqual(Job.objects.count(), 1)

    def test_newer_format_is_refused(self):
        self.add()
        self.sql("UPDATE ukue_meta SET value = 2 WHERE key = 'format_version'")
        self.assert_refused("format version '2'")

    def test_foreign_database_is_refused(self):
        self.path.unlink()
        self.sql("CREATE TABLE orders (id)")
        self.assert_refused("not a ukue file")

    def test_text_file_is_refused(self):
        self.path.write_text("id,name\n")
        self.assert_refused("not a database")

    def test_one_byte_file_is_refused(self):
        # SQLite itself treats this as an empty database.
        self.path.write_text("1")
        self.assert_refused("not a ukue file")

    def test_other_environment_is_refused(self):
        with self.settings(NOBROKER={"ENVIRONMENT": "production"}):
            table_version.claim("default")
        with self.settings(NOBROKER={"ENVIRONMENT": "staging"}):
            self.assert_refused("production")

    def test_missing_file_is_refused(self):
        self.path.unlink()
        self.assertIn("does not exist", self.ukue("import", code=2))
        self.assertFalse(self.path.exists())


class KillTests(FileMixin, ProcessTestCase):
    WRITER = """
import sqlite3, sys, time
file = sqlite3.connect(sys.argv[1], timeout=60)
for start in range(0, int(sys.argv[2]), 100):
    with file:
        rows = [(f"[{number}]",) for number in range(start, start + 100)]
        file.executemany("INSERT INTO ukue_jobs (queue, payload) VALUES ('mail', ?)", rows)
    time.sleep(0.04)
file.close()
"""

    def follow(self, direction):
        command = ["-m", "django", "nobroker", "ukue", direction, self.path, "-qmail", "--follow"]
        return self.start(direction, *command)

    def follow_with_kills(self, direction, moved):
        """Run two commands at once, and replace one after the other as jobs are moved."""
        programs = [self.follow(direction) for _ in range(2)]
        for count in range(1, JOBS, min(JOBS // 3, 4000)):
            self.wait_for(lambda count=count: moved() >= count, f"{count} moved jobs")
            programs.pop(0).kill()
            programs.append(self.follow(direction))

    def tearDown(self):
        # Otherwise, they may create a journal while the folder is being removed.
        for program in self.programs:
            program.kill()
        self.assertEqual(self.sql("PRAGMA integrity_check"), [("ok",)])
        self.assert_calm()

    def test_repeatedly_killed_import_moves_each_job_once(self):
        writer = self.enterContext(spawn("-c", self.WRITER, self.path, JOBS))
        self.follow_with_kills("import", Job.objects.count)
        finish(writer)
        self.wait_for(lambda: not self.in_file(), "an empty file")
        found = Job.objects.values_list("payload_text", flat=True)
        self.assertCountEqual(found, [f"[{number}]" for number in range(JOBS)])

    def test_sigterm_exports_nothing_twice(self):
        self.queue.enqueue_many(range(2000))
        program = self.follow("export")
        self.wait_for(self.in_file, "the first batch")
        program.send(signal.SIGTERM)
        self.assertIn("jobs exported", program.wait(130))
        self.assertEqual(len(self.in_file()) + Job.objects.count(), 2000)

    def test_repeatedly_killed_export_loses_no_job(self):
        self.queue.enqueue_many(range(JOBS))
        self.follow_with_kills("export", lambda: JOBS - Job.objects.count())
        self.wait_for_states()
        self.assertEqual(set(map(int, self.in_file("payload"))), set(range(JOBS)))
