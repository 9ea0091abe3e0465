"""A simulated clock that both the package and the database read.

Time passes only when a history says so, and with each statement about jobs. The standard library
and the package's SQL stay as they are.
"""

import math
import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache, partial
from importlib import import_module
from types import SimpleNamespace
from unittest import mock

from django.db import connection

from django_nobroker.db.clock import monotonic

EPOCH = datetime(2020, 1, 1, tzinfo=UTC).timestamp()
STATEMENT_TIME = 0.001
MAX_STATEMENTS = 20_000
# The modules that would sleep or read the time of day during a history.
USERS_OF_TIME = (
    "django_nobroker.sql.sqlite",
    "django_nobroker.transitions.enqueue_options",
    "django_nobroker.worker.execution.atomic",
    "django_nobroker.worker.execution.checkpoints",
)
SET_TIME = {"postgresql": "SET histories.now = {:.3f}", "mysql": "SET timestamp = {:.3f}"}


class Endless(BaseException):
    """An action keeps sending statements. A worker would catch an Exception, and try again."""


class Clock:
    def __init__(self):
        self.reset()

    def reset(self):
        self.now = EPOCH
        self._statements = 0

    def advance(self, seconds=0):
        """Let time pass, up to a round time, so that one more query doesn't shift all the rest."""
        self.now = math.floor((self.now + seconds) * 4 + 1) / 4
        self._statements = 0

    def ahead(self, seconds):
        return datetime.fromtimestamp(self.now + seconds, UTC)

    @contextmanager
    def installed(self):
        with ExitStack() as stack:
            # Closing the connection discards its functions, variables and prepared statements.
            stack.callback(connection.close)
            connection.ensure_connection()
            if connection.vendor == "sqlite":
                stack.enter_context(self._in_sqlite())
            elif connection.vendor == "postgresql":
                stack.enter_context(_in_postgresql())
            stack.enter_context(self._in_package())
            stack.enter_context(connection.execute_wrapper(self._tick))
            yield self

    def _tick(self, execute, sql, params, many, context):
        self._statements += 1
        if self._statements > MAX_STATEMENTS:
            raise Endless(f"One action has sent {MAX_STATEMENTS} statements.")
        # Other statements may depend on what the process has cached.
        if "nobroker_job" in sql or "nobroker_ticket" in sql:
            self.now = round(self.now + STATEMENT_TIME, 3)
        database = context["connection"]
        if set_time := SET_TIME.get(database.vendor):
            # A failed transaction refuses everything but its rollback.
            with suppress(database.Database.InternalError), database.connection.cursor() as cursor:
                cursor.execute(set_time.format(self.now))
        return execute(sql, params, many, context)

    @contextmanager
    def _in_package(self):
        simulated = SimpleNamespace(
            time=lambda: self.now,
            time_ns=lambda: round(self.now * 1000) * 1_000_000,
            sleep=lambda seconds: None,
        )
        with ExitStack() as stack:
            for name in USERS_OF_TIME:
                stack.enter_context(mock.patch.object(import_module(name), "time", simulated))
            stack.callback(_redirect_monotonic, time.monotonic)
            _redirect_monotonic(simulated.time)
            yield

    @contextmanager
    def _in_sqlite(self):
        """Override the date functions with ones that fill in "now", and then ask SQLite's own."""

        @lru_cache(maxsize=4096)
        def call_at(now, name, *args):
            text = datetime.fromtimestamp(now, UTC).isoformat()
            values = [text if arg in ("now", "NOW") else arg for arg in args]
            placeholders = ", ".join("?" * len(values))
            return plain.execute(f"SELECT {name}({placeholders})", values).fetchone()[0]

        def call(name, *args):
            return call_at(self.now, name, *args)

        with closing(sqlite3.connect(":memory:")) as plain:
            for name in ("strftime", "julianday"):
                function = partial(call, name)
                connection.connection.create_function(name, -1, function, deterministic=True)
            yield


def _redirect_monotonic(function):
    """Change the package's `partial` in place, because its modules import it by name."""
    monotonic.__setstate__((function, (), {}, None))


@contextmanager
def _in_postgresql():
    """Hide STATEMENT_TIMESTAMP() behind a function that reads a variable of the session."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT format('ALTER TABLE %I ALTER %I SET DEFAULT %s',"
            " table_name, column_name, column_default) FROM information_schema.columns"
            " WHERE table_schema = 'public' AND column_default = 'statement_timestamp()'"
        )
        # A default keeps the function that its name meant when it was set.
        set_defaults = ";".join(statement for (statement,) in cursor.fetchall())
        cursor.execute(
            "CREATE FUNCTION public.statement_timestamp() RETURNS timestamptz STABLE LANGUAGE sql"
            " AS $$ SELECT to_timestamp(current_setting('histories.now')::float8) $$"
        )
        cursor.execute("SET search_path = public, pg_catalog")
        cursor.execute(set_defaults)
    try:
        yield
    finally:
        connection.close()
        with connection.cursor() as cursor:
            cursor.execute(set_defaults)
            cursor.execute("DROP FUNCTION public.statement_timestamp()")
