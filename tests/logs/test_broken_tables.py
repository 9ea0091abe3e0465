"""Whatever the tables of logs and counts do, the worker's other duties go on."""

from contextlib import closing, contextmanager
from itertools import product
from unittest import mock, skipIf

from django.db import OperationalError, connection, connections
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue, sql
from django_nobroker.db.clock import Ahead
from django_nobroker.models import AttemptLog, Schedule, WorkerProcess
from django_nobroker.transitions import logs
from django_nobroker.worker.maintenance import logs as saving
from tests.support.citus import not_on_citus
from tests.support.elsewhere import elsewhere
from tests.support.logs import logger, messages, ran, store_logs
from tests.support.rows import age, expire, seen_expired
from tests.support.statements import execute
from tests.support.work import Quiet, fresh
from tests.support.workbench import Bench, attempt

TABLES = ("nobroker_log", "nobroker_task_total", "nobroker_task_interval", "nobroker_minute")
REFUSE = {
    "postgresql": "EXECUTE FUNCTION refuse()",
    "mysql": "SIGNAL SQLSTATE '45000'",
    "sqlite": "BEGIN SELECT RAISE(ABORT, 'read-only'); END",
}


def echo(job):
    logger.info(job.payload)


def run_jobs(bench, *payloads):
    jobs = Queue().enqueue_many(payloads)
    bench.lanes.expire()
    for claimed in bench.claimer.claim():
        attempt(claimed)
        bench.finish(claimed)
    return jobs


def tick(bench):
    """Run all maintenance tasks, on a connection like a worker's."""

    def run():
        connections["default"] = sql.own_connection("default")
        bench.maintenance.tick()

    bench.make_due()
    elsewhere(run)


@contextmanager
def locked(table):
    with closing(connections.create_connection("default")) as other, other.cursor() as cursor:
        other.set_autocommit(False)
        cursor.execute(f"LOCK TABLE {table}" + (" WRITE" if other.vendor == "mysql" else ""))
        yield


@contextmanager
def read_only(table):
    writes, is_postgresql = ("INSERT", "UPDATE", "DELETE"), connection.vendor == "postgresql"
    if is_postgresql:
        body = "BEGIN RAISE read_only_sql_transaction; END"
        execute(f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    for write in writes:
        action = REFUSE[connection.vendor]
        execute(f"CREATE TRIGGER no_{write} BEFORE {write} ON {table} FOR EACH ROW {action}")
    try:
        yield
    finally:
        if is_postgresql:
            execute("DROP FUNCTION refuse CASCADE")
        else:
            for write in writes:
                execute(f"DROP TRIGGER no_{write}")


@contextmanager
def failing(table):
    execute(f"ALTER TABLE {table} RENAME TO set_aside")
    execute(f"CREATE TABLE {table} (other integer)")
    try:
        yield
    finally:
        execute(f"DROP TABLE {table}")
        execute(f"ALTER TABLE set_aside RENAME TO {table}")


@not_on_citus("the tables are in another schema")
@override_settings(
    NOBROKER={
        "HANDLER": f"{__name__}.echo",
        "PERIODIC": {"tick": {"queue": "periodic", "payload": 1, "every": 3600}},
    }
)
class DutyTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        store_logs(self)

    def assert_duties_go_on(self, fault):
        """Return a job that ran before the fault, and whose log was not saved yet."""
        Job.objects.all().delete()
        bench = Bench(echo, queues=["default"], concurrency=4)
        [old] = run_jobs(bench, "old")
        bench.be_in_touch()
        age(old)
        [job] = run_jobs(bench, "new")
        with fault:
            tick(bench)
            Queue().enqueue(1)
            expire(abandoned := Queue().lease_one())
            seen_expired(abandoned, seconds=3600)
            WorkerProcess.objects.all().delete()
            Job.objects.filter(queue="periodic").delete()
            Schedule.objects.update(next_at=Ahead(-1))
            tick(bench)
        self.assertEqual(fresh(abandoned).state, "ready")
        self.assertTrue(WorkerProcess.objects.up().exists())
        self.assertTrue(Job.objects.filter(queue="periodic").exists())
        self.assertFalse(Job.objects.filter(pk=old.pk).exists())
        tick(bench)
        Schedule.objects.all().delete()
        return job

    @tag("exhaustive", "locks")
    def test_table_is_read_only_or_fails(self):
        for fault, table in product((read_only, failing), TABLES):
            with self.subTest(fault.__name__, table=table):
                self.assert_duties_go_on(fault(table))

    @tag("dialect", "exhaustive", "locks")
    @skipIf(connection.vendor == "sqlite", "SQLite can't lock one table")
    def test_table_is_locked(self):
        for table in TABLES:
            with self.subTest(table):
                self.assertEqual(messages(self.assert_duties_go_on(locked(table))), [["new"]])

    def test_saving_a_log_breaks_the_connection(self):
        def disconnect(alias, rows):
            connections[alias].close()
            raise OperationalError("packet too large")

        job = self.assert_duties_go_on(mock.patch.object(logs, "save", disconnect))
        self.assertEqual(messages(job), [["new"]])


@mock.patch.object(saving, "BUDGET", 3600)
class RefusedValueTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        store_logs(self)
        self.bench = Bench(echo, concurrency=4)

    def save(self, check):
        def checked(alias, rows, save=logs.save):
            for row in rows:
                check(row["text"])
            save(alias, rows)

        with mock.patch.object(logs, "save", checked):
            tick(self.bench)

    def test_only_the_refused_log_is_dropped(self):
        def check(text):
            if "bad" in text:
                raise OperationalError("Incorrect string value")

        jobs = run_jobs(self.bench, "first", "bad", "last")
        with self.assertLogs("django_nobroker", "WARNING") as said:
            self.save(check)
        self.assertIn("logs of some jobs were dropped", said.output[0])
        self.assertEqual(list(map(messages, jobs)), [[["first"]], [], [["last"]]])
        self.assertEqual(self.bench.context.logs.unsaved(0), [])

    def test_log_is_escaped_for_a_narrow_encoding(self):
        [job] = run_jobs(self.bench, "Łódź")
        self.save(lambda text: text.encode("latin-1"))
        self.assertEqual(messages(job), [["Łódź"]])

    def test_only_characters_of_four_bytes_are_always_escaped(self):
        self.assertEqual(messages(ran(echo, "é東🚀")), [["é東🚀"]])
        self.assertIn(r"é東\ud83d\ude80", AttemptLog.objects.get().text)
