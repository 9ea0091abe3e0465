"""The measured jobs and handlers. Rows are written directly, in scratch databases only."""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ...db.clock import Ahead, Now
from ...models import Job
from ...policies import policy
from ...sql.assignments import compile_expression
from ...tasks import calls
from ...worker.runtime.system import MEBIBYTE, resident_bytes

QUEUE = "bench"
YEAR = 365 * 86400.0
PAYLOAD = '{"to": 1}'

_PLAIN = {"queue": QUEUE, "payload_text": PAYLOAD}
# The columns of each kind of job that a table is filled with.
KINDS: dict[str, dict[str, Any]] = {
    "plain": _PLAIN,
    # Enough attempts to survive every kill.
    "lasting": {**_PLAIN, "max_attempts": 1000},
    "task": {
        "queue": QUEUE,
        "task": "django_nobroker.management.bench.tasks.nothing",
        "backend": "default",
        "payload_text": calls.stored(calls.Call()),
    },
    # Higher priority than the measured jobs, but not due.
    "future": {**_PLAIN, "priority": 10, "available_at": Ahead(YEAR)},
    "done": {**_PLAIN, "state": "done", "attempts": 1, "fence": 2, "finished_at": Now()},
    "dead": {
        **_PLAIN,
        "state": "dead",
        "attempts": 5,
        "fence": 10,
        "finished_at": Now(),
        "error_class": "RuntimeError",
        "last_error": "RuntimeError: the printer is on fire",
    },
    # Due as well, but behind the jobs that are measured.
    "beneath": {**_PLAIN, "priority": -10},
}

# Rows per statement and commit; a multiple of 1,000.
AT_ONCE = 100_000

# Cross-join two short series, because servers limit the recursion depth.
FILL = """INSERT INTO {table} ({names})
WITH RECURSIVE series(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM series WHERE n < 999)
SELECT {values} FROM series AS high CROSS JOIN series AS low
WHERE high.n <= {thousands} AND high.n * 1000 + low.n < {count}"""

TABLE = "nobroker_bench_effect"
COUNTS = f"""SELECT COALESCE(SUM(times), 0), COUNT(*),
  COALESCE(SUM(CASE WHEN times > 1 THEN 1 END), 0)
FROM (SELECT COUNT(*) AS times FROM {TABLE} GROUP BY job) AS runs"""


def add(connection: BaseDatabaseWrapper, kind: str, count: int) -> None:
    """Insert `count` jobs of a kind."""
    fill(connection, KINDS[kind], count)


def nothing(job: Job) -> None:
    """Do nothing."""


@policy(atomic=True)
def nothing_atomic(job: Job) -> None:
    """Do nothing, in the same transaction as the ack."""


def leave_effect(job: Job) -> None:
    """Insert a row to record that the job ran."""
    record_run(connections[str(job._state.db)], job.id)


class MemoryProbe:
    """A handler that samples resident memory at jobs number `first` and `last`."""

    def __init__(self, first: int, last: int) -> None:
        self._count = itertools.count(1)
        self._marks = {first, last}
        self.mebibytes: dict[int, float] = {}

    def __call__(self, job: Job) -> None:
        number = next(self._count)
        if number in self._marks:
            self.mebibytes[number] = round(resident_bytes() / MEBIBYTE, 2)


class Clock:
    """A handler that records each job's start on the system-wide monotonic clock."""

    def __init__(self) -> None:
        self.began: dict[int, float] = {}

    def __call__(self, job: Job) -> None:
        now = time.monotonic()
        self.began[job.payload] = now


def fill(connection: BaseDatabaseWrapper, columns: Mapping[str, Any], count: int) -> None:
    """Insert `count` jobs with these columns: values, or expressions of Django's."""
    names, parts, params = [], [], []
    for name, value in columns.items():
        field: Any = Job._meta.get_field(name)
        names.append(connection.ops.quote_name(field.column))
        if hasattr(value, "resolve_expression"):
            sql, given = compile_expression(connection, value)
            parts.append(sql)
            params.extend(given)
        else:
            parts.append("%s")
            params.append(value)
    while count > 0:
        now = min(count, AT_ONCE)
        statement = FILL.format(
            table=connection.ops.quote_name(Job._meta.db_table),
            names=", ".join(names),
            values=", ".join(parts),
            thousands=(now - 1) // 1000,
            count=now,
        )
        with connection.cursor() as cursor:
            cursor.execute(statement, params)
        count -= now


def create_run_table(connection: BaseDatabaseWrapper) -> None:
    """Create a table with one row per handler run, to detect lost and repeated jobs."""
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {TABLE} (job BIGINT NOT NULL)")


def record_run(connection: BaseDatabaseWrapper, job: int) -> None:
    """Note that a job has run, in the caller's transaction if there is one."""
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {TABLE} (job) VALUES (%s)", [job])


def count_runs(connection: BaseDatabaseWrapper) -> tuple[int, int, int]:
    """Return the numbers of runs, of distinct jobs, and of jobs that ran more than once."""
    with connection.cursor() as cursor:
        cursor.execute(COUNTS)
        runs, jobs, repeated = cursor.fetchone()
    return int(runs), int(jobs), int(repeated)
