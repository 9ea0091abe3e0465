"""The faults of the chaos test: sessions cut or refused, workers killed or frozen, rows locked."""

import collections
import os
import re
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from django.db import connection, transaction

from django_nobroker import Job, Queue
from django_nobroker.worker.runtime.parent import ORPHANED_FOR
from django_nobroker.worker.shutdown import HARD_GRACE
from tests.support.roles import PLENTY, Role

from ..stage import DEADLINE, PREFETCH, PREVIOUS
from .chaos_account import Kill
from .proxy import Proxy

# The most seconds for which new sessions are refused.
REFUSED_FOR = 2.0
WORKERS = (
    ("-c", 4, "--exclude", "deadly", "--processes", 2),
    ("-c", 1, "--exclude", "atomic,deadly", "--prefetch", 0.5),
    ("-c", 2, "-q", "deadly,plain,tasks", "--processes", 2),
    ("-c", 8, "-q", "plain,tasks", "--prefetch", 0),
    ("-c", 2, "-q", "atomic"),
    ("-c", 8, "-q", "rows,async-rows,atomic", "--round-robin", "--shared-connections", 2),
)
if (processes := os.environ.get("CHAOS_PROCESSES")) is not None:
    # One job per process, with and without --preload.
    WORKERS = (("--processes", processes), ("--processes", processes, "--preload"))
# A worker of 0.5 recovers a lease as soon as a long transaction has unlocked its row.
RUN_PREVIOUS = ("-c", 2, "--exclude", "deadly,imports", "--name", "previous")
WORKERS += (RUN_PREVIOUS,) if PREVIOUS else ()


class SessionFaults:
    """Breaks the sessions of all workers, which go through a proxy."""

    def __init__(self, test, rng):
        self.test = test
        self.rng = rng
        settings = connection.settings_dict
        self.proxy = Proxy(settings["HOST"], settings["PORT"])
        test.addCleanup(self.proxy.close)
        test.database = {"HOST": "127.0.0.1", "PORT": str(self.proxy.port)}
        self.role = Role(test)
        test.database |= self.role.settings

    def cause_one(self):
        time.sleep(self.rng.uniform(0.5, 3.0))
        self.rng.choice((self.cut, self.cut, self.refuse, self.run_short))()

    def cut(self):
        """Hang up some of the sessions."""
        self.test.note("some sessions are cut")
        self.proxy.cut_some(self.rng)

    def run_short(self):
        """Allow fewer connections than are open, as if the site had taken the rest."""
        # A worker that is cut off for a whole lease loses it, so let all reconnect first.
        time.sleep(REFUSED_FOR)
        self.test.note("connections run out")
        self.role.allow(max(1, self.role.connections - self.rng.randrange(8)))
        time.sleep(self.rng.uniform(0.5, REFUSED_FOR))
        self.role.allow(PLENTY)
        self.test.note("connections are available again")

    def refuse(self):
        """Hang up all sessions and refuse new ones, as a server does that restarts."""
        self.test.note("all sessions are cut, and new ones refused")
        self.proxy.cut()
        time.sleep(self.rng.uniform(0.5, REFUSED_FOR))
        self.proxy.mend()
        self.test.note("new sessions are accepted again")


class WorkerFaults:
    """Starts workers, and kills them, asks them to end or lets them stand still for a while."""

    def __init__(self, test, rng):
        self.test = test
        self.rng = rng
        # How each process was killed, those that stood still, and the workers asked to end.
        self.killed = {}
        self.frozen = set()
        self.stopped = []
        self.workers = [self.spawn(options) for options in WORKERS]
        for worker in self.workers:
            test.wait_until_said(worker, "Ctrl-C stops it")

    def spawn(self, options):
        if options is not RUN_PREVIOUS:
            return self.test.worker(None, *options, *PREFETCH)
        return self.test.start_previous("nobroker_work", *options)

    def start(self, options):
        """Start a worker; return it when it works.

        One that cannot use the database at its start ends, and is started again by its supervisor.
        """
        worker = self.spawn(options)
        self.test.wait_for(
            lambda: "Ctrl-C stops it" in worker.said or worker.has_ended, "the start of a worker"
        )
        return self.start(options) if worker.has_ended else worker

    def cause_one(self):
        self.rng.choice((self.end_one, self.end_one, self.end_one, self.hit_one))()

    def end_one(self):
        """End a worker, in one way or the other, when another one is there."""
        time.sleep(self.rng.uniform(0.5, 1.5))
        number = self.rng.randrange(len(WORKERS))
        old, self.workers[number] = self.workers[number], self.start(WORKERS[number])
        self.rng.choice((self.kill, self.stop))(old)

    def hit_one(self):
        """Kill or freeze one process, which may have a parent or be one."""
        worker = self.rng.choice(self.workers)
        pid = self.rng.choice(sorted({worker.process.pid, *self.children([worker])}))
        # For longer than most leases; on SQLite it may hold the only lock for writing.
        seconds = self.rng.uniform(0.5, 3.0 if connection.vendor == "sqlite" else 8.0)
        if pid != worker.process.pid and self.rng.random() < 0.5:
            self.test.note(f"{pid} is killed, which has a parent")
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                self.killed[pid] = Kill(time.time())
            return
        self.test.note(f"{pid} stands still for {seconds:.1f} s")
        with suppress(ProcessLookupError):
            self.frozen.add(pid)
            os.kill(pid, signal.SIGSTOP)
            time.sleep(seconds)
            os.kill(pid, signal.SIGCONT)
        if connection.vendor == "sqlite":
            # Two freezes in a row could hold the lock for a whole lease, which the others may lose.
            time.sleep(2.0)

    def most_memory(self):
        """Return the most memory that a process which still works has ever had, in MB."""
        pids = {worker.process.pid for worker in self.workers} | set(self.children(self.workers))
        status = [Path(f"/proc/{pid}/status") for pid in pids if self.is_there(pid)]
        found = [re.search(r"VmHWM:\s*(\d+)", path.read_text()) for path in status]
        return max(int(peak[1]) for peak in found if peak) // 1024

    def kill(self, worker):
        self.test.note(f"{worker.process.pid} is killed")
        worker.kill()
        now = time.time()
        # Without their parent the children have a while to end, once they have noticed. If a job
        # holds SQLite's lock, they then wait in vain to save outcomes, and again to sign off.
        gone = now + ORPHANED_FOR + REFUSED_FOR + 2 * HARD_GRACE
        killed = dict.fromkeys(self.children([worker]), Kill(now, gone))
        killed[worker.process.pid] = Kill(now)
        # Some of its children may have been killed before.
        self.killed = killed | self.killed

    def children(self, programs):
        """Return the processes of these workers that have ever begun to work."""
        said = "".join(program.said for program in programs)
        return [int(pid) for pid in re.findall(r"Worker [^ :]+:(\d+):\w+ serves", said)]

    def cut_off(self):
        """Return the processes that stopped during an outage, and so could release no job."""
        said = "".join(program.said for program in self.test.programs)
        return set(map(int, re.findall(r"Worker [^ :]+:(\d+):\w+ could not deregister", said)))

    def is_there(self, pid):
        """Whether a process works for this test: its number may be another one's by now."""
        try:
            output = Path(f"/proc/{pid}/fd/1").readlink()
        except (FileNotFoundError, ProcessLookupError):
            return False
        return output.parent == self.test.scene

    def stop(self, worker):
        self.test.note(f"{worker.process.pid} is asked to end")
        worker.send(signal.SIGTERM)
        self.stopped.append(worker)

    def end_all(self):
        """Ask all workers to end; return how many ended with which code, and those not with 0."""
        for worker in self.workers:
            self.stop(worker)
        codes = collections.Counter()
        bad = []
        for worker in self.stopped:
            try:
                code = worker.process.wait(DEADLINE)
            except subprocess.TimeoutExpired:
                code = "never"
                self.kill(worker)
            codes[code] += 1
            if code != 0:
                bad.append(worker)
        # Those whose parent was killed end by themselves.
        self.test.wait_for(
            lambda: not any(map(self.is_there, self.children(self.test.programs))),
            "the end of all processes",
        )
        return codes, bad


class RowFaults:
    """Transactions that last for a while and lock rows which the workers need."""

    def __init__(self, test, rng):
        self.test = test
        self.rng = rng
        self.cancelled = set()

    def cause_one(self):
        time.sleep(self.rng.uniform(0.5, 2.0))
        with transaction.atomic():
            ids = self.rng.choice((self.lock, self.cancel))()
            seconds = self.rng.uniform(0.0, 2.0)
            self.test.note(f"a transaction holds jobs {ids} for {seconds:.1f} s")
            time.sleep(seconds)

    def lock(self):
        """Lock running jobs; return their ids. On SQLite the transaction blocks all writers."""
        running = Job.objects.filter(state="leased").order_by("?")
        locked = running.select_for_update(skip_locked=connection.vendor != "sqlite")[:5]
        return [job.id for job in locked]

    def cancel(self):
        """Cancel a job that waits or runs; return a list of its id, if there was one."""
        jobs = Job.objects.filter(state__in=["ready", "leased"]).order_by("?")[:1]
        ids = [job.id for job in jobs if Queue(job.queue).cancel(id=job.id)]
        self.cancelled.update(ids)
        return ids
