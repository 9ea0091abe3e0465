"""Workers on three hosts and one database; for a minute one of them has no network.

    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.programs.hosts

The hosts are network namespaces, so this needs Linux, root and `ip`. Packets to and from the one
that is cut off vanish: nobody tells it that its connections are dead. Prints what became of the
jobs. None is lost, and none runs again before the lease of its first run is over.
"""

import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import contextmanager
from itertools import pairwise
from unittest import skipUnless

from django.db import connection

from ..stage import ProcessTestCase
from .proxy import Proxy

HOSTS = ("nobroker1", "nobroker2", "nobroker3")
NETWORK = "10.213.77"
CUT_FOR = float(os.environ.get("CUT_SECONDS", "60"))
LEASE = 10.0


def ip(*words):
    """Run `ip`, from iproute2."""
    subprocess.run(["ip", *map(str, words)], check=True)


@contextmanager
def on(host):
    """Give the processes that are started inside the network of a host."""
    with open("/proc/self/ns/net") as home, open(f"/run/netns/{host}") as there:
        os.setns(there.fileno(), os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(home.fileno(), os.CLONE_NEWNET)


@skipUnless(hasattr(os, "setns") and os.geteuid() == 0, "needs Linux, Python 3.12 and root")
class HostTests(ProcessTestCase):
    nobroker = {"VISIBILITY_TIMEOUT": LEASE}
    # Forked ones would have the network of the process that they are forked from.
    forks = False

    def setUp(self):
        super().setUp()
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        self.connect()
        settings = connection.settings_dict
        proxy = Proxy(settings["HOST"], settings["PORT"], address=f"{NETWORK}.1")
        self.addCleanup(proxy.close)
        self.database = {"HOST": f"{NETWORK}.1", "PORT": str(proxy.port)}

    def connect(self):
        """Make the hosts, and the switch that connects them with this one."""
        ip("link", "add", "nobroker0", "type", "bridge")
        self.addCleanup(ip, "link", "delete", "nobroker0")
        ip("address", "add", f"{NETWORK}.1/24", "dev", "nobroker0")
        ip("link", "set", "nobroker0", "up")
        for number, host in enumerate(HOSTS, 11):
            ip("netns", "add", host)
            self.addCleanup(ip, "netns", "delete", host)
            ip("link", "add", host, "type", "veth", "peer", "name", "eth0", "netns", host)
            self.addCleanup(ip, "link", "delete", host)
            ip("link", "set", host, "master", "nobroker0", "up")
            ip("-n", host, "address", "add", f"{NETWORK}.{number}/24", "dev", "eth0")
            ip("-n", host, "link", "set", "eth0", "up")

    def test_one_is_cut_off_for_a_minute(self):
        workers = []
        for host in HOSTS:
            with on(host):
                workers.append(self.worker("leave_traces", "-c", 4))
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
        self.enqueue_for(15)
        ip("link", "set", HOSTS[0], "nomaster")
        self.enqueue_for(CUT_FOR)
        ip("link", "set", HOSTS[0], "master", "nobroker0")
        self.enqueue_for(15)
        jobs = sum(self.states().values())
        self.wait_for_states(done=jobs)
        runs = self.runs()
        again = {job: times for job, times in runs.items() if len(times) > 1}
        early = [
            job
            for job, times in again.items()
            if any(later - first < LEASE for first, later in pairwise(times))
        ]
        sys.stderr.write(
            f"\n{connection.vendor}: {jobs} jobs, all done; {len(again)} ran again, "
            f"{len(early)} of them while their first lease was valid\n"
        )
        self.assertEqual(len(runs), jobs)
        self.assertEqual(early, [])
        self.stop_all(workers)
        lost = [worker.totals["lost leases"] for worker in workers]
        self.assertEqual(lost, [len(again), 0, 0])

    def enqueue_for(self, seconds):
        """Keep most slots of all hosts busy; some jobs take longer than a lease."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            takes = random.choices((0.01, 0.2, 2.0, LEASE + 2.0), (60, 30, 10, 2), k=10)
            self.queue.enqueue_many(takes)
            time.sleep(0.5)

    def runs(self):
        """Return when each run of each job was leased, in their order."""
        found = defaultdict(list)
        for line in self.marks("runs"):
            job, leased_at = line.split()
            found[int(job)].append(float(leased_at))
        return {job: sorted(times) for job, times in found.items()}
