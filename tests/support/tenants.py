"""Selects a tenant on a server's session, in a way that a statement's text doesn't show."""

from django.db import connection

from django_nobroker.sql.preparing import fetch
from tests.support.statements import execute

FUNCTION = {
    "postgresql": """CREATE FUNCTION set_tenant(name text) RETURNS text LANGUAGE sql
        AS $$ SELECT set_config('app.tenant', name, false) $$""",
    "mysql": """CREATE FUNCTION set_tenant(name varchar(20)) RETURNS varchar(20) NO SQL
        RETURN @tenant := name""",
}
CURRENT = {"postgresql": "SELECT current_setting('app.tenant', true)", "mysql": "SELECT @tenant"}


def create_tenant_function(test):
    """Provide the SQL function set_tenant() until the test ends."""
    execute(FUNCTION[connection.vendor])
    test.addCleanup(execute, "DROP FUNCTION set_tenant")


def select_tenant(name):
    execute("SELECT set_tenant(%s)", [name])


def read(statement):
    """Return a query's first value. Like the ORM's queries, it isn't the project's own SQL."""
    return fetch(connection, statement, None)[0][0]


def current_tenant():
    return read(CURRENT[connection.vendor]) or None
