"""Three Galera nodes behind HAProxy, configured as in the manual."""

import os
import re
from importlib.util import find_spec
from pathlib import Path
from unittest import skipUnless

from tests.support.processes import ROOT

from .base import ClusterTestCase, free_ports, query

LIBRARY = next(Path("/usr").glob("lib*/galera*/libgalera_smm.so"), None)
GUIDE = ROOT / "docs/how-to/outgrow-the-database.md"
SERVER = ("--no-defaults", "--innodb-log-file-size=16M", "--innodb-buffer-pool-size=64M")
# The state transfer starts a daemon, which would listen on every address.
RSYNC = """#!/bin/sh
[ "$1" = --daemon ] && set -- "$@" --address=127.0.0.1
exec {} "$@"
"""


def address(port, name="jobs"):
    server = {"HOST": "127.0.0.1", "PORT": port, "USER": "root", "NAME": name}
    return {"ENGINE": "django.db.backends.mysql", **server, "OPTIONS": {"connect_timeout": 5}}


@skipUnless(LIBRARY, "needs galera-4")
@skipUnless(find_spec("MySQLdb"), "needs mysqlclient: pass --database mysql")
class GaleraTests(ClusterTestCase):
    places = ("/usr/sbin",)

    def setUp(self):
        super().setUp()
        self.require("haproxy")
        (self.folder / "rsync").write_text(RSYNC.format(self.require("rsync")))
        (self.folder / "rsync").chmod(0o755)
        balancer, *ports = free_ports(13)
        # For each node: clients, replication, incremental transfers and full transfers.
        self.ports = [ports[node::3] for node in range(3)]
        self.database = address(balancer)
        self.run_tool(
            "mariadb-install-db",
            *SERVER,
            f"--datadir={self.folder}/0",
            "--auth-root-authentication-method=normal",
            "--skip-test-db",
        )
        self.nodes = {}
        self.start_node(0, "--wsrep-new-cluster")
        for statement in ("CREATE DATABASE jobs", "CREATE USER haproxy@'127.0.0.1'"):
            self.ask(0, statement)
        for node in (1, 2):
            self.run_tool("mkdir", node)
            self.start_node(node)
        self.start_balancer(balancer)

    def start_node(self, node, *options):
        port, replication, incremental, full = self.ports[node]
        peers = ",".join(f"127.0.0.1:{ports[1]}" for ports in self.ports)
        self.nodes[node] = self.start_server(
            f"node-{node}",
            "mariadbd",
            *SERVER,
            f"--datadir={self.folder}/{node}",
            f"--socket={self.folder}/{node}.sock",
            "--bind-address=127.0.0.1",
            f"--port={port}",
            "--skip-name-resolve",
            "--binlog-format=ROW",
            "--innodb-autoinc-lock-mode=2",
            "--wsrep-on=ON",
            f"--wsrep-provider={LIBRARY}",
            f"--wsrep-cluster-address=gcomm://{peers}",
            f"--wsrep-node-name=node{node}",
            f"--wsrep-node-address=127.0.0.1:{replication}",
            f"--wsrep-sst-receive-address=127.0.0.1:{full}",
            f"--wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{replication};"
            f"ist.recv_addr=127.0.0.1:{incremental};gcache.size=32M",
            *options,
            env=os.environ | {"PATH": f"{self.folder}{os.pathsep}{os.environ['PATH']}"},
        )
        state = "SHOW STATUS LIKE 'wsrep_local_state_comment'"
        self.wait_for(lambda: self.ask(node, state)[0][1] == "Synced", f"node {node}")

    def start_balancer(self, port):
        [text] = re.findall(r"```text\n(# haproxy\.cfg.*?)```", GUIDE.read_text(), re.DOTALL)
        text = text.replace("bind 127.0.0.1:3306", f"bind 127.0.0.1:{port}")
        for node, ports in enumerate(self.ports):
            text = text.replace(f"10.0.0.{node + 1}:3306", f"127.0.0.1:{ports[0]}")
        self.assertEqual(set(re.findall(r"(\S+):\d+", text)), {"127.0.0.1"})
        (self.folder / "haproxy.cfg").write_text(text)
        self.start_server("haproxy", "haproxy", "-db", "-f", "haproxy.cfg")
        self.wait_for(lambda: self.writer() == 0, "the balancer")

    def ask(self, node, statement):
        return query(address(self.ports[node][0], "mysql"), statement)

    def writer(self):
        return int(query(self.database, "SELECT @@wsrep_node_name")[0][0].removeprefix("node"))

    def clients(self, node):
        return self.ask(node, "SELECT id FROM information_schema.processlist WHERE db = 'jobs'")

    def kill_writer(self):
        node = self.writer()
        self.fault(f"node {node} killed")
        self.kill(self.nodes[node])
        self.wait_for_progress()

    def test_guarantees_hold_when_the_writer_is_killed_twice(self):
        self.start_load()
        self.assertIn("nobroker.W009", self.programs[0].said)
        self.kill_writer()
        self.fault("node 0 returns")
        self.start_node(0)
        self.wait_for_progress()
        # New connections stay with the old ones, or there would be two writers.
        self.assertEqual((self.writer(), self.clients(0)), (1, []))
        self.kill_writer()
        self.assertEqual(self.writer(), 0)
        self.assert_guarantees()
