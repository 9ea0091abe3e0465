"""The tables of the queue, new or filled as after months of work."""

from importlib import import_module
from unittest import SkipTest

from django.apps import apps
from django.db import connection

from django_nobroker import sql
from django_nobroker.models import Attempt, Job
from tests.support.dialects import IS_PLAIN

# Seconds over which the jobs were enqueued. Done ones are kept for a day: a few are older.
SPAN = 88_000

AGO = {
    "postgresql": "STATEMENT_TIMESTAMP() - ({}) * INTERVAL '1 second'",
    "mysql": "UTC_TIMESTAMP(6) - INTERVAL ({}) SECOND",
    "sqlite": "STRFTIME('%Y-%m-%d %H:%M:%f', 'NOW', PRINTF('%+d seconds', -({})))",
}
TEXT = {"postgresql": "CAST(n AS text)", "mysql": "CAST(n AS CHAR)", "sqlite": "CAST(n AS TEXT)"}

# Of a hundred jobs the newest ten are due, in four lanes and some of them alone; one waits for its
# time at a higher priority; two are leased. Of the older ones most are done, ten are dead.
JOBS = """INSERT INTO nobroker_job (queue, priority, lease_losses, payload, state, available_at,
  attempts, fence, leased_by, leased_at, lease_expires_at, job_id, last_error, finished_at)
WITH digit(d) AS ({digits}),
  counted(n) AS (SELECT {number} FROM {places}),
  numbered(n, age, place) AS (
    SELECT n, ({rows} - n) * {step}, n * 100.0 / {rows} FROM counted WHERE n < {rows}
  ),
  kinds(n, age, kind) AS (SELECT n, age, CASE WHEN place >= 99 THEN 'future'
    WHEN place >= 89 THEN 'due' WHEN place >= 87 THEN 'leased' WHEN n % 9 = 1 THEN 'dead'
    WHEN n % 90 = 2 THEN 'cancelled' ELSE 'done' END FROM numbered)
SELECT
  CASE n % 4 WHEN 0 THEN 'mail' WHEN 1 THEN 'mail' WHEN 2 THEN 'reports' ELSE 'sync' END,
  CASE kind WHEN 'future' THEN 10 ELSE n % 2 END,
  CASE WHEN kind = 'due' AND n % 20 = 17 THEN 1 ELSE 0 END,
  '{{"to": 1}}',
  CASE kind WHEN 'future' THEN 'ready' WHEN 'due' THEN 'ready' ELSE kind END,
  CASE kind WHEN 'future' THEN {later} ELSE {then} END,
  CASE kind WHEN 'future' THEN 0 WHEN 'due' THEN 0 ELSE 1 END,
  0,
  CASE WHEN kind IN ('leased', 'done') THEN 'worker' ELSE '' END,
  CASE WHEN kind IN ('leased', 'done') THEN {then} END,
  CASE WHEN kind = 'leased' AND n % 2 = 0 THEN {later} WHEN kind = 'leased' THEN {then} END,
  CASE WHEN n % 10 = 0 THEN {text} END,
  CASE WHEN kind = 'dead' THEN 'refused' END,
  CASE WHEN kind IN ('dead', 'cancelled', 'done') THEN {then} END
FROM kinds ORDER BY n"""
ATTEMPTS = """INSERT INTO nobroker_attempt (job_id, fence, number, message)
SELECT id, 0, 1, last_error FROM nobroker_job WHERE state = 'dead'"""
ANALYZE = {
    "postgresql": "ANALYZE {}",
    "mysql": "ANALYZE TABLE {}",
    "sqlite": "ANALYZE {}",
}


def make_anew():
    """Drop and create the tables of jobs and attempts, which also drops all statistics."""
    with connection.schema_editor() as editor:
        for model in (Job, Attempt):
            editor.delete_model(model)
            editor.create_model(model)
        sql.tune(connection.alias, editor)
        if connection.vendor == "postgresql":
            for model in (Job, Attempt):
                # Else statistics come when the server has a moment for them.
                table = editor.quote_name(model._meta.db_table)
                editor.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
    # Later tests expect the checks that the migrations create. The editor above adds those of the
    # model only when it exits, so replacing them takes a second one.
    with connection.schema_editor() as editor:
        migrations = "django_nobroker.migrations"
        import_module(f"{migrations}.0021_job_check").combine(apps, editor)
        import_module(f"{migrations}.0022_plain_job_check").use_plain_check(apps, editor)


def fill(rows):
    """Insert jobs by SQL alone."""
    places = range(len(str(rows - 1)))
    ago = AGO[connection.vendor]
    statement = JOBS.format(
        rows=rows,
        step=f"{SPAN / rows:.6f}",
        digits=" UNION ALL ".join(f"SELECT {digit}" for digit in range(10)),
        number=" + ".join(f"p{place}.d * {10**place}" for place in places),
        places=", ".join(f"digit AS p{place}" for place in places),
        then=ago.format("age"),
        later=ago.format("-900"),
        text=TEXT[connection.vendor],
    )
    with connection.cursor() as cursor:
        cursor.execute(statement)
        cursor.execute(ATTEMPTS)


def analyze():
    """Let the database collect statistics."""
    with connection.cursor() as cursor:
        for model in (Job, Attempt):
            cursor.execute(ANALYZE[connection.vendor].format(model._meta.db_table))
            if cursor.description:
                cursor.fetchall()


class OnTables:
    """Mixin: creates and fills the tables once for each class."""

    rows = 0
    analyzed = False
    # Each class leaves fresh tables behind, so that only the first has to make its own.
    are_fresh = False

    @classmethod
    def setUpClass(cls):
        if IS_PLAIN:
            raise SkipTest("the plain ORM path goes row by row")
        # Before the transaction that a TestCase puts around it all: these are to be committed.
        if not OnTables.are_fresh:
            make_anew()
            OnTables.are_fresh = True
        cls.addClassCleanup(make_anew)
        fill(cls.rows)
        if cls.analyzed:
            analyze()
        super().setUpClass()
