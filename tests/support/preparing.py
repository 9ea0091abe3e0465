"""A worker's own connection on the test's thread, and what the server has prepared for it."""

import sys
from contextlib import closing, contextmanager
from unittest import mock, skipUnless

from django.db import connection, connections
from django.test import tag

from django_nobroker import sql
from django_nobroker.sql.base import IDLE_TIMEOUT
from django_nobroker.sql.preparing import Preparer
from tests.support import citus
from tests.support.statements import execute

CAN_PREPARE = (
    sql.dialect(connection).name == "PostgreSQL" and connection.Database.__name__ == "psycopg"
)
needs_preparing = skipUnless(CAN_PREPARE, "only PostgreSQL with psycopg 3 prepares")


@contextmanager
def as_worker(**options):
    """Send the block's queries as a worker's thread does, with these additional OPTIONS."""
    with mock.patch.dict(connections.settings["default"]["OPTIONS"], options):
        own = sql.own_connection("default")
    usual, connections["default"] = connections["default"], own
    try:
        # An earlier test may have turned this on for the whole process.
        with closing(own), mock.patch.object(Preparer, "was_refused_in_transaction", False):
            yield own
    finally:
        connections["default"] = usual


def prepared():
    """Return the name, text and number of parameters of the session's prepared statements."""
    return execute(
        "SELECT name, statement, cardinality(parameter_types) FROM pg_prepared_statements"
    )


class Preparing:
    """Mixin for a TestCase: sends what a worker's session sends, inside the test's transaction."""

    def setUp(self):
        preparer = Preparer()
        preparer._session, preparer.is_repeatable = connection.connection, True
        own = connections["default"]
        self.enterContext(mock.patch.object(own, "_nobroker_preparer", preparer, create=True))
        self.enterContext(mock.patch.object(sql.combined, "can_begin_round", return_value=True))
        # The settings of a round last until the test ends, and a test may be idle for long.
        patient = sql.combined._CONFIGURE.replace(f"'{IDLE_TIMEOUT}s'", "'0'")
        self.enterContext(mock.patch.object(sql.combined, "_CONFIGURE", patient))
        super().setUp()


def also_prepared(case):
    """Class decorator: where workers prepare, repeat a TestCase as `Prepared<name>` with them.

    It leaves out the exhaustive methods that aren't tagged for servers.
    """
    if CAN_PREPARE and not citus.WORKERS:
        long = [name for name in vars(case) if _tags(case, name) == {"exhaustive"}]
        members = dict.fromkeys(long) | {"__module__": case.__module__}
        twin = type(f"Prepared{case.__name__}", (Preparing, case), members)
        setattr(sys.modules[case.__module__], twin.__name__, tag("locks")(twin))
    return case


def _tags(case, name):
    return getattr(getattr(case, name), "tags", None)
