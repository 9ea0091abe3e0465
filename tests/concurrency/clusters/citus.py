"""A Citus cluster of a coordinator, a node for the jobs, and a node for the application's data."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest import skipUnless

from tests.concurrency.programs.proxy import Proxy
from tests.support import citus

from .base import free_ports, query
from .postgresql import PostgreSQLTestCase, address

NODES = ("coordinator", "jobs", "data")
OPTIONS = (
    "--shared_preload_libraries=citus",
    "--citus.enable_statistics_collection=off",
    "--citus.local_hostname=127.0.0.1",
    # Without encryption, the proxy can recognize a statement.
    "--citus.node_conninfo=sslmode=disable",
    "--citus.recover_2pc_interval=5s",
)


@skipUnless(os.environ.get("CITUS_BIN"), "needs CITUS_BIN, the programs of a PostgreSQL with Citus")
class CitusTests(PostgreSQLTestCase):
    places = (os.environ.get("CITUS_BIN"),)

    def setUp(self):
        super().setUp()
        self.ports, self.servers = dict(zip(NODES, free_ports(3), strict=True)), {}
        for name in NODES:
            self.create_node(name)
            self.boot(name)
        self.proxy = Proxy("127.0.0.1", self.ports["data"])
        self.addCleanup(self.proxy.close)
        self.database = address(self.ports["coordinator"])
        citus.form_cluster(self.database, [address(self.ports["jobs"]), address(self.proxy.port)])

    def boot(self, name):
        self.servers[name] = self.start_node(name, self.ports[name], *OPTIONS)

    def place_new_shards(self, port):
        arguments = f"nodename, nodeport, 'shouldhaveshards', nodeport = {port}"
        query(self.database, f"SELECT citus_set_node_property({arguments}) FROM pg_dist_node")

    def create_tables(self, *, move_jobs=True):
        super().create_tables()
        self.place_new_shards(self.proxy.port)
        query(self.database, "SELECT create_distributed_table('effect', 'id', shard_count := 4)")
        self.place_new_shards(self.ports["jobs"])
        citus.follow_guide(self.database, move_jobs=move_jobs)

    def committed_late(self, requests):
        # Citus recovers the commit that a kill has interrupted. That is a web server's first
        # request to fail, or its last one to succeed.
        noted = {int(number) for number, _ in self.notes("committed")}
        return {number for number in requests if not {number, number + len(self.web)} <= noted}

    def wait_for_failed_requests(self):
        wanted = len(self.notes("failed")) + 6
        self.wait_for(lambda: len(self.notes("failed")) >= wanted, "requests to fail")

    def test_guarantees_hold_when_the_jobs_node_and_then_the_coordinator_are_killed(self):
        self.start_load()
        for name in ("jobs", "coordinator"):
            self.fault(f"{name} killed")
            self.kill(self.servers[name])
            # A request writes its data first. If that stayed, it would lack its jobs in the end.
            self.wait_for_failed_requests()
            self.boot(name)
            self.wait_for_progress()
        self.assert_guarantees()

    def test_guide_keeps_existing_jobs_and_the_next_id_and_can_be_repeated(self):
        super().create_tables()
        insert = "INSERT INTO nobroker_job (queue, payload) VALUES ('default', '{}')"
        query(self.database, insert)
        for move_jobs in (False, True, True):
            citus.follow_guide(self.database, move_jobs=move_jobs)
            query(self.database, insert)
        ids = query(self.database, "SELECT id FROM jobs.nobroker_job ORDER BY id")
        self.assertEqual(ids, [(1,), (2,), (3,), (4,)])

    def test_remedies_for_a_late_commit_with_jobs_on_the_coordinator(self):
        self.create_tables(move_jobs=False)
        self.assert_jobs_start_early_and_recover()

    def test_remedies_for_a_late_commit_with_jobs_on_another_node(self):
        self.create_tables()
        self.assert_jobs_start_early_and_recover()

    def assert_jobs_start_early_and_recover(self):
        """Hold back the commit on the data's node. One job must retry, and the other wait."""
        query(self.database, "INSERT INTO effect (id, kind) VALUES (1, 'old')")
        self.start("django", "nobroker_work", "-c", "2", "-q", "reader", "-q", "locker")
        request = """BEGIN;
            UPDATE effect SET kind = 'updated' WHERE id = 1;
            INSERT INTO effect (id, kind) VALUES (2, 'inserted');
            INSERT INTO nobroker_job (queue, payload, max_attempts)
                VALUES ('locker', '1', 200), ('reader', '2', 200);
            COMMIT"""
        waiters = "SELECT 1 FROM pg_locks WHERE NOT granted"
        self.proxy.stall(b"COMMIT PREPARED")
        with ThreadPoolExecutor() as pool:
            committed = pool.submit(query, self.database, request)
            try:
                self.wait_for(lambda: self.notes("reader"), "the reader to start")
                self.wait_for(lambda: query(address(self.ports["data"]), waiters), "the locker")
                self.assertEqual(query(self.database, "SELECT kind FROM effect"), [("old",)])
            finally:
                # Citus finishes the commit by itself once it has lost the connection.
                self.proxy.cut()
                self.proxy.mend()
        committed.result()
        unfinished = "SELECT 1 FROM nobroker_job WHERE state <> 'done' AND queue <> 'tick'"
        self.wait_for(lambda: not query(self.database, unfinished), "both jobs to be done")
        first, *_, last = (value for value, _ in self.notes("reader"))
        self.assertEqual((first, last), ("missing", "inserted"))
        self.assertEqual([value for value, _ in self.notes("locker")], ["updated"])
