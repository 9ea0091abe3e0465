"""A worker's own connection on the test's thread, and what the server has prepared for it."""

from contextlib import closing, contextmanager
from unittest import mock, skipUnless

from django.db import connection, connections

from django_nobroker import sql
from django_nobroker.sql.preparing import Preparer
from tests.support.statements import execute

needs_preparing = skipUnless(
    sql.dialect(connection).name == "PostgreSQL" and connection.Database.__name__ == "psycopg",
    "only PostgreSQL with psycopg 3 prepares",
)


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
