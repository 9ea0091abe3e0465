"""A PostgreSQL server with a synchronous standby, which libpq finds once it is promoted."""

import signal
from importlib.util import find_spec
from pathlib import Path
from unittest import skipUnless

from .base import ClusterTestCase, free_ports, query


def address(*ports, **options):
    return {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": ",".join("127.0.0.1" for _ in ports),
        "PORT": ",".join(map(str, ports)),
        "USER": "postgres",
        "NAME": "postgres",
        "OPTIONS": {"connect_timeout": 5, **options},
    }


@skipUnless(find_spec("psycopg"), "needs psycopg: pass --database postgresql")
class StandbyTests(ClusterTestCase):
    places = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)

    def start_node(self, name, port, *options):
        listen = ("-h", "127.0.0.1", "-p", port, "-k", self.folder)
        server = self.start_server(name, "postgres", "-D", name, *listen, *options)
        self.wait_for(lambda: query(address(port), "SELECT 1"), name)
        return server

    def kill(self, server):
        # This ends the server's child processes too, without a checkpoint or any goodbye.
        server.send_signal(signal.SIGQUIT)
        server.wait()

    def test_guarantees_hold_when_the_primary_is_killed(self):
        first, second = free_ports(2)
        self.database = address(first, second, target_session_attrs="read-write")
        self.run_tool("initdb", "--auth=trust", "--username=postgres", "--encoding=UTF8", "primary")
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
