"""Drops a connection as a restart or an idle timeout of the server would."""

from contextlib import closing

from django.db import connection, connections


def drop_connection():
    """Have the server end this thread's session, if it has one."""
    if (driver := connection.connection) is None or connection.vendor == "sqlite":
        return
    with closing(connections.create_connection("default")) as other, other.cursor() as cursor:
        if connection.vendor == "mysql":
            cursor.execute("KILL %s", [driver.thread_id()])
        else:
            cursor.execute("SELECT pg_terminate_backend(%s, 30000)", [driver.info.backend_pid])
