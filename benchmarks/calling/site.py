"""The site that shares the server with a worker, and watches the jobs' progress."""

from benchmarks.harness import servers
from benchmarks.harness.processes import nanoseconds_of

PROGRESS = """SELECT (SELECT count(*) FROM auth_user WHERE first_name <> ''), count(*) - 1
FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"""


class Site:
    """Notes the CPU time that it costs the server, so that no queue is charged for it."""

    def __init__(self, connection):
        self._connection = connection
        self._requests_seconds = 0.0

    def progress(self):
        """Return the number of saved rows, and of the workers' connections."""
        return self._connection.execute(PROGRESS).fetchone()

    def is_refused(self):
        """Connect as a request does; return whether the server has refused that."""
        import psycopg

        parameters = servers.postgresql_parameters(self._connection.info.dbname)
        try:
            with psycopg.connect(**parameters) as connection:
                self._requests_seconds += _cpu_seconds(connection)
        except psycopg.OperationalError:
            return True
        return False

    def cpu_seconds(self):
        """Return the CPU time of all its sessions so far."""
        return self._requests_seconds + _cpu_seconds(self._connection)


def _cpu_seconds(connection):
    return nanoseconds_of(connection.info.backend_pid) / 1e9
