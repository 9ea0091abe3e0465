"""Starts and kills the servers of a PostgreSQL cluster."""

import signal
from importlib.util import find_spec
from pathlib import Path
from unittest import skipUnless

from .base import ClusterTestCase, query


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
class PostgreSQLTestCase(ClusterTestCase):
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

    def create_node(self, name):
        self.run_tool("initdb", "--auth=trust", "--username=postgres", "--encoding=UTF8", name)
