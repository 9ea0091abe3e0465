"""Observes the row locks of PostgreSQL, MySQL and MariaDB."""

import time
from unittest import skipUnless

from django.db import connection

from django_nobroker.models import Job
from tests.support.statements import ask

needs_row_locks = skipUnless(connection.features.has_select_for_update, "needs row locks")

WAITERS = {
    "postgresql": "SELECT COUNT(*) FROM pg_locks"
    " WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))",
    # InnoDB's list of waits is cached, so count the locking statements that are running.
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE()"
    " AND id <> CONNECTION_ID() AND info LIKE '%UPDATE%'",
}


def let_block(call):
    """Give an `Elsewhere` up to a second to reach a lock of this session.

    A test must also pass if the call comes too late to wait.
    """
    until = time.monotonic() + 1
    while call.is_running and time.monotonic() < until:
        is_waiting = ask(WAITERS[connection.vendor])
        call.wait(0.005)
        if is_waiting:
            return


def unlocked_ids():
    """Return the IDs of the jobs that another session could lock now."""
    other = connection.copy()
    try:
        with other.cursor() as cursor:
            cursor.execute(f"SELECT id FROM {Job._meta.db_table} FOR UPDATE SKIP LOCKED")
            return {pk for (pk,) in cursor.fetchall()}
    finally:
        other.close()
