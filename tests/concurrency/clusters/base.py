"""What the tests of all clusters share: servers, the load, and the guarantees."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path

from django.db import Error
from django.db.utils import ConnectionHandler
from django.test import SimpleTestCase

from tests.concurrency.stage import Program
from tests.support.processes import alone, environment

from .load import KEYS

# Jobs whose claim was lost with the node wait for the default VISIBILITY_TIMEOUT.
DEADLINE = 180
JOBS = int(os.environ.get("CLUSTER_JOBS", "100"))
# Database servers, and rsync's daemon, don't work as root.
USER = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}


def free_ports(number):
    if first := int(os.environ.get("CLUSTER_PORT", "0")):
        return [*range(first, first + number)]
    with ExitStack() as stack:
        sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(number)]
        return [stack.enter_context(one).getsockname()[1] for one in sockets]


def query(entry, statement):
    """Return the rows of a statement, on a new connection with these settings."""
    connection = ConnectionHandler({"default": {}, "cluster": dict(entry)})["cluster"]
    with closing(connection), connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


@alone
class ClusterTestCase(SimpleTestCase):
    """Subclasses start the servers, and set `database` to the address of the cluster."""

    # Directories to search for programs, before PATH.
    places = ()
    # Replaces keys of NOBROKER.
    nobroker = {}

    def setUp(self):
        self.folder = Path(tempfile.mkdtemp(prefix="nobroker-cluster-"))
        self.addCleanup(shutil.rmtree, self.folder)
        if USER:
            shutil.chown(self.folder, **USER)
        self.programs, self.faults = [], []

    def require(self, name):
        path = os.pathsep.join([*map(str, self.places), os.environ["PATH"]])
        return shutil.which(name, path=path) or self.skipTest(f"needs {name}")

    def run_tool(self, name, *args):
        command = [self.require(name), *map(str, args)]
        done = subprocess.run(command, capture_output=True, text=True, cwd=self.folder, **USER)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def start_server(self, log, name, *args, **options):
        command = [self.require(name), *map(str, args)]
        with (self.folder / f"{log}.log").open("a") as file:
            server = subprocess.Popen(
                command, stdout=file, stderr=file, cwd=self.folder, **USER, **options
            )
        self.addCleanup(self.kill, server)
        return server

    def kill(self, server):
        server.kill()
        server.wait()

    def start(self, *args):
        env = environment() | {
            "DJANGO_SETTINGS_MODULE": f"{__package__}.settings",
            "CLUSTER_DATABASE": json.dumps(self.database),
            "CLUSTER_NOBROKER": json.dumps(self.nobroker),
            "CLUSTER_NOTES": str(self.folder),
        }
        log = self.folder / f"program-{len(self.programs)}.log"
        self.programs.append(Program(log, "-m", *args, env=env, is_forked=False))
        self.addCleanup(self.programs[-1].kill)
        return self.programs[-1]

    def wait_for(self, condition, what):
        """Wait until a condition holds. While it raises a database error, it doesn't."""
        until = time.monotonic() + DEADLINE
        while time.monotonic() < until:
            try:
                if condition():
                    return
            except Error:
                pass
            time.sleep(0.2)
        logs = [f"--- {log.name}\n{log.read_text()[-2000:]}" for log in self.folder.glob("*.log")]
        self.fail("\n".join([f"Timed out waiting for {what}.", *logs]))

    def notes(self, name):
        """Return what the load has noted under a name: pairs of a value and a time."""
        path = self.folder / name
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(value, float(at)) for value, at in map(str.split, lines)]

    def create_tables(self):
        self.start("django", "migrate").wait()
        query(
            self.database, "CREATE TABLE effect (id serial PRIMARY KEY, kind text, number bigint)"
        )

    def start_load(self):
        self.create_tables()
        self.workers = [self.start("django", "nobroker_work", "-c", "4") for _ in range(2)]
        self.web = [self.start(f"{__package__}.load", str(first), "2") for first in range(2)]
        self.wait_for_progress()

    def wait_for_progress(self):
        """Wait until every kind of job has run again."""
        more = {"committed": JOBS, "atomic": JOBS, "limited": JOBS, "ordered": JOBS, "tick": 3}
        wanted = {name: len(self.notes(name)) + count for name, count in more.items()}
        self.wait_for(
            lambda: all(len(self.notes(name)) >= count for name, count in wanted.items()), wanted
        )

    def fault(self, name):
        """Note the time of a fault, for the report."""
        self.faults.append((name, time.time()))

    def assert_guarantees(self):
        """Stop the load, and check what it has left."""
        self.fault("end")
        (self.folder / "stop").touch()
        for program in self.web:
            program.wait()
        unfinished = "SELECT 1 FROM nobroker_job WHERE state <> 'done' AND queue <> 'tick'"
        self.wait_for(lambda: not query(self.database, unfinished), "all jobs to be done")
        # No worker has exited in the meantime.
        for worker in self.workers:
            self.assertFalse(worker.has_ended, worker.said)
            worker.stop()
        effects = Counter(query(self.database, "SELECT kind, number FROM effect"))
        requests = {number for kind, number in effects if kind == "request"}
        self.report(len(requests))
        # A commit whose answer was lost is stored, but not noted.
        self.assertLessEqual({int(number) for number, _ in self.notes("committed")}, requests)
        self.assertEqual({number for kind, number in effects if kind == "atomic"}, requests)
        self.assertEqual([effect for effect, times in effects.items() if times > 1], [])
        for name in ("limited", "ordered"):
            self.assertEqual({int(number) for number, _ in self.notes(name)}, requests)
        self.assertEqual(self.notes("overlap"), [])
        # Each web server has enqueued its numbers in order.
        lines, late = {}, self.committed_late(requests)
        for number in (int(number) for number, _ in self.notes("ordered")):
            if number not in late:
                lines.setdefault(number % (2 * KEYS), []).append(number)
        self.assertEqual(lines, {line: sorted(numbers) for line, numbers in lines.items()})

    def committed_late(self, requests):
        """Return the requests whose commits may have finished after those of later requests."""
        return set()

    def report(self, requests):
        lines = [f"\n{requests} requests committed, {len(self.notes('failed'))} failed"]
        for (name, began), (_, ended) in pairwise(self.faults):
            pauses = []
            for kind in ("committed", "atomic", "limited", "ordered", "tick"):
                times = sorted(at for _, at in self.notes(kind) if began < at < ended)
                longest = max(b - a for a, b in pairwise([began, *times, ended]))
                pauses.append(f"{kind} {longest:.1f} s")
            lines.append(f"{name}: longest pauses: {', '.join(pauses)}")
        sys.stderr.write("\n".join(lines) + "\n")
