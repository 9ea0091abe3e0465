"""A PostgreSQL server with a synchronous standby, which libpq finds once it is promoted."""

from .base import free_ports, query
from .postgresql import PostgreSQLTestCase, address


class StandbyTests(PostgreSQLTestCase):
    def test_guarantees_hold_when_the_primary_is_killed(self):
        first, second = free_ports(2)
        self.database = address(first, second, target_session_attrs="read-write")
        self.create_node("primary")
        primary = self.start_node("primary", first, "-c", "synchronous_standby_names=*")
        source = ("-h", "127.0.0.1", "-p", first, "-U", "postgres")
        self.run_tool("pg_basebackup", *source, "-D", "standby", "-R", "--checkpoint=fast")
        self.start_node("standby", second)
        self.start_load()
        self.fault("primary killed")
        self.kill(primary)
        query(address(second), "SELECT pg_promote()")
        self.wait_for_progress()
        self.assert_guarantees()
