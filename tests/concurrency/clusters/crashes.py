"""A PostgreSQL server that crashes while gated jobs drain, and so loses unflushed rounds."""

import json
import os
import signal
from collections import defaultdict

from .base import free_ports, query
from .drain import LIMIT, PERIOD, RATE
from .postgresql import PostgreSQLTestCase, address

CRASHES = int(os.environ.get("CLUSTER_CRASHES", "20"))
# The links of the chain, and the jobs at each other kind of gate.
SIZE = 20 * CRASHES
ADMITTED = "SELECT id FROM nobroker_job WHERE state = 'ready' AND gated AND available_at <= now()"
UNFINISHED = "SELECT id FROM nobroker_job WHERE state <> 'done' AND merged_into IS NULL"


class CrashTests(PostgreSQLTestCase):
    nobroker = {
        "VISIBILITY_TIMEOUT": 5,
        "MAX_ATTEMPTS": 100,
        "PERIODIC": {},
        "QUEUES": {"gated": {"HANDLER": f"{__package__}.drain.gated"}},
    }

    def test_gates_hold_and_every_job_runs(self):
        [self.port] = free_ports(1)
        self.database = address(self.port)
        self.create_node("server")
        self.start_postgresql()
        self.create_tables()
        self.start(f"{__package__}.drain", "enqueue", str(SIZE)).wait()
        self.lose_a_round()
        workers = [self.start("django", "nobroker_work", "-c", "4") for _ in range(2)]
        for _ in range(CRASHES):
            self.wait_for_runs(len(self.notes("runs")) + 20)
            self.assertTrue(query(self.database, UNFINISHED), "The backlog was too small.")
            self.kill(self.server)
            self.start_postgresql()
        self.wait_for(lambda: not query(self.database, UNFINISHED), "all jobs to be done")
        for worker in workers:
            self.assertFalse(worker.has_ended, worker.said)
            worker.stop()
        self.check_runs()

    def start_postgresql(self):
        self.server = self.start_node("server", self.port, "-c", "autovacuum=off")

    def wait_for_runs(self, number):
        self.wait_for(lambda: len(self.notes("runs")) >= number, f"{number} runs")

    def lose_a_round(self):
        """Crash after a round whose commit nothing has flushed."""
        writers = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
        query(self.database, "CHECKPOINT")
        [(writer,)] = query(self.database, writers)
        os.kill(writer, signal.SIGSTOP)
        self.start(f"{__package__}.drain", "round").wait()
        self.assertTrue(query(self.database, ADMITTED))
        self.kill(self.server)
        self.start_postgresql()
        self.assertFalse(query(self.database, ADMITTED))

    def check_runs(self):
        runs = [json.loads(text) | {"end": end} for text, end in self.notes("runs")]
        done = query(self.database, "SELECT id FROM nobroker_job WHERE state = 'done'")
        self.assertEqual({run["id"] for run in runs}, {pk for (pk,) in done})
        by_key = defaultdict(list)
        for run in sorted(runs, key=lambda run: run["start"]):
            by_key[run["gate"], run["key"]].append(run)
        # A lost merge would leave a duplicate to run.
        self.assertEqual(len(done), 5 * SIZE)
        for (gate, key), line in by_key.items():
            with self.subTest(gate, key=key):
                self.check_line(gate, line)
        links = {run["id"]: run["end"] for run in by_key["chain", ""]}
        for number, link in enumerate(sorted(links)):
            self.assertLess(links[link], by_key["unique", str(number)][0]["start"])

    def check_line(self, gate, runs):
        if gate == "rate":
            starts = sorted(run["leased"] for run in runs)
            windows = [last - first for first, last in zip(starts, starts[RATE:], strict=False)]
            self.assertGreaterEqual(min(windows), PERIOD)
            return
        for run in runs:
            running = [other for other in runs if other["start"] <= run["start"] < other["end"]]
            self.assertLessEqual(len(running), LIMIT if gate == "limit" else 1, running)
        if gate in ("ordered", "chain"):
            ids = [run["id"] for run in runs]
            self.assertEqual(ids, sorted(ids))
