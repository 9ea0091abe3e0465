"""A table with one row per handler run, to detect lost and repeated jobs.

It exists only in scratch databases.
"""

from __future__ import annotations

from typing import Any

TABLE = "nobroker_bench_effect"
COUNTS = f"""SELECT COALESCE(SUM(times), 0), COUNT(*),
  COALESCE(SUM(CASE WHEN times > 1 THEN 1 END), 0)
FROM (SELECT COUNT(*) AS times FROM {TABLE} GROUP BY job) AS runs"""


def make(connection: Any) -> None:
    """Make the table."""
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {TABLE} (job BIGINT NOT NULL)")


def add(connection: Any, job: int) -> None:
    """Note that a job has run, in the caller's transaction if there is one."""
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {TABLE} (job) VALUES (%s)", [job])


def counts(connection: Any) -> tuple[int, int, int]:
    """Return the numbers of runs, of distinct jobs, and of jobs that ran more than once."""
    with connection.cursor() as cursor:
        cursor.execute(COUNTS)
        runs, jobs, repeated = cursor.fetchone()
    return int(runs), int(jobs), int(repeated)
