"""Where processes are started, watched and ended: the base of every test in this package."""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from django.db import OperationalError, connection
from django.test import TransactionTestCase

from django_nobroker import Job, Queue
from tests.support import DEADLINE
from tests.support.processes import alone, environment, spawn
from tests.support.statements import execute

from .programs.forked import Forked

QUICK = {
    "VISIBILITY_TIMEOUT": 2.0,
    "BACKOFF": {"base": 0.1, "factor": 2.0, "max_delay": 1.0},
}
# A checkout of an earlier release, whose worker then takes part in the chaos tests.
PREVIOUS = os.environ.get("CHAOS_PREVIOUS")
# The option that all workers of the chaos tests get, instead of a mixture of values.
PREFETCH = ("--prefetch", os.environ["CHAOS_PREFETCH"]) if "CHAOS_PREFETCH" in os.environ else ()
RUN_PREVIOUS = f"""import runpy, sys
sys.path.insert(0, {PREVIOUS!r})
import django_nobroker
del sys.path[0]
runpy.run_module("django", run_name="__main__")"""


class Program:
    """A process that a test started, and the file that its output goes to."""

    def __init__(self, log, *args, env, is_forked):
        self.log = log
        with log.open("w") as output:
            if is_forked:
                self.process = Forked(*args, env=env, log=log)
            else:
                self.process = spawn(*args, env=env, stdout=output)

    @property
    def said(self):
        """All of its output so far."""
        return self.log.read_text()

    @property
    def has_ended(self):
        return self.process.poll() is not None

    @property
    def totals(self):
        """The numbers of a worker's last line, by name: "succeeded", "lost leases" ..."""
        line = re.search(r"ended: (.*)\.$", self.said, re.MULTILINE)
        if line is None:
            raise AssertionError(f"The worker told no totals:\n{self.said}")
        return {name: int(n) for name, n in re.findall(r"([a-z][a-z ]*) (\d+)", line[1])}

    def send(self, number):
        """Send a signal, if the process is still there to get it."""
        self.process.send_signal(number)

    def wait(self, code=0):
        """Wait for the end; return all output. The wrong exit code is an AssertionError."""
        try:
            found = self.process.wait(DEADLINE)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"Still running after {DEADLINE:g} s:\n{self.said}") from None
        if found != code:
            raise AssertionError(f"Exit code {found}, not {code}:\n{self.said}")
        return self.said

    def stop(self):
        """Ask a worker to end, and wait until it has, with exit code 0."""
        self.send(signal.SIGTERM)
        return self.wait()

    def force(self, number=signal.SIGTERM):
        """Signal a stopping worker until one counts as a second signal; return all output."""
        until = time.monotonic() + DEADLINE
        while not self.has_ended and time.monotonic() < until:
            self.send(number)
            time.sleep(0.1)
        return self.wait()

    def kill(self):
        """End it as a power cut would."""
        self.process.kill()
        self.process.wait()

    def processes(self):
        """Return the IDs of the live processes that share its output, orphans too, on Linux."""
        log, found = self.log.resolve(), []
        for output in Path("/proc").glob("[0-9]*/fd/1"):
            with suppress(OSError):
                if output.readlink() == log:
                    found.append(int(output.parts[2]))
        return found

    def kill_all(self):
        """End it and all that it has started, such as the children of a supervisor."""
        self.kill()
        while pids := self.processes():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@alone
class ProcessTestCase(TransactionTestCase):
    """Starts programs on the database of the test, and leaves none of them behind."""

    # What the programs are to have in their settings.
    nobroker = QUICK
    database = {}
    debug = False
    # Whether programs are forked, which takes a tenth of the time, or started as from a shell.
    # The latter is for tests of how they start and end.
    forks = True

    def setUp(self):
        self.scene = Path(tempfile.mkdtemp(prefix="nobroker-scene-"))
        self.programs = []
        self.addCleanup(self.clear)
        self.queue = Queue("work")

    def clear(self):
        """End whatever could still write, which could deadlock with emptying the tables."""
        for program in self.programs:
            program.kill_all()
        if self.programs and connection.vendor == "postgresql":
            wait_for_last_statements()
        shutil.rmtree(self.scene, ignore_errors=True)

    def start(self, name, *args, nobroker=None, database=None):
        """Start Python on the arguments, with the settings of this test."""
        changes = {
            "NOBROKER": self.nobroker if nobroker is None else nobroker,
            "DATABASE": self.database if database is None else database,
            "DEBUG": self.debug,
        }
        env = environment() | {
            "DJANGO_SETTINGS_MODULE": "tests.concurrency.programs.settings",
            "NOBROKER_TEST_CHANGES": json.dumps(changes),
            "NOBROKER_TEST_SCENE": str(self.scene),
        }
        log = self.scene / f"{name}-{len(self.programs)}.log"
        self.programs.append(Program(log, *args, env=env, is_forked=self.forks and args[0] == "-m"))
        return self.programs[-1]

    def worker(self, handler=None, *options, **settings):
        """Start a worker, as manage.py would, for a handler of this package."""
        path = [] if handler is None else [f"tests.concurrency.programs.handlers:{handler}"]
        return self.start("worker", "-m", "django", "nobroker_work", *path, *options, **settings)

    def start_previous(self, *command):
        """Start a management command of the earlier release."""
        return self.start("previous", "-c", RUN_PREVIOUS, *command)

    def producer(self, name, count, *options, **settings):
        """Start a process that enqueues; see `producer`."""
        module = "tests.concurrency.programs.producer"
        return self.start("producer", "-m", module, name, count, *options, **settings)

    def wait_for(self, condition, what):
        """Return the first true answer of the condition; fail at the deadline."""
        until = time.monotonic() + DEADLINE
        while not (found := condition()):
            if time.monotonic() > until:
                self.fail(f"Waited in vain for this: {what}\n{self.everything_said()}")
            time.sleep(0.02)
        return found

    def wait_for_mark(self, name, count=1):
        """Wait until handlers have left so many marks of a name."""
        self.wait_for(lambda: len(self.marks(name)) >= count, f"{count} marks {name!r}")

    def wait_for_states(self, **counts):
        """Wait until no job is in any state but these, each with its count."""
        self.wait_for(lambda: self.states() == counts, f"{counts}, from {self.states()}")

    def wait_until_said(self, program, text, times=1):
        """Wait until a program has said something."""
        self.wait_for(lambda: program.said.count(text) >= times, f"{text!r} in {program.log.name}")

    def stop_all(self, workers):
        """Stop workers, but none before it has begun to listen to signals."""
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
            worker.send(signal.SIGTERM)
        for worker in workers:
            worker.wait()

    def marks(self, name):
        """Return the lines of a file that handlers write to; see `scene`."""
        path = self.scene / name
        return path.read_text().splitlines() if path.exists() else []

    def mark(self, name):
        """Let handlers that wait for this file go on."""
        (self.scene / name).touch()

    def states(self):
        """Return how many jobs are in each state that has any."""
        states = list(Job.objects.values_list("state", flat=True))
        return {state: states.count(state) for state in set(states)}

    def everything_said(self):
        """Return the output of all programs, and the states of the jobs."""
        parts = [f"--- {p.log.name} ({p.process.poll()})\n{p.said[-3000:]}" for p in self.programs]
        return "\n".join([*parts, f"--- jobs: {self.states()}"])

    def assert_calm(self, *programs):
        """Assert that programs have said nothing but what they say in good health."""
        for program in programs or self.programs:
            for word in ("Traceback", "WARNING", "ERROR", "CRITICAL", "Exception"):
                self.assertNotIn(word, program.said)


def wait_for_last_statements():
    """Let PostgreSQL finish what killed clients have sent, unless it is a query that hangs."""
    until = time.monotonic() + 2
    busy = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
        " AND backend_type = 'client backend' AND pid <> pg_backend_pid() AND state <> 'idle'"
    )
    while execute(busy) and time.monotonic() < until:
        time.sleep(0.02)


def other_sessions():
    """Return the ids of all other connections to the database of the test."""
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(
                "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
                " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
            )
        else:
            cursor.execute(
                "SELECT id FROM information_schema.processlist"
                " WHERE db = DATABASE() AND id <> CONNECTION_ID()"
            )
        return [number for (number,) in cursor.fetchall()]


def cut_other_sessions():
    """Have the server end all other connections to the database of the test."""
    end = {
        "postgresql": "SELECT pg_terminate_backend(%s)",
        "mysql": "KILL %s",
    }[connection.vendor]
    for number in other_sessions():
        try:
            with connection.cursor() as cursor:
                cursor.execute(end, [number])
        except OperationalError as error:  # it ended by itself
            if error.args[0] != 1094:
                raise


def process_is_there(number):
    """Return whether a process with this id exists."""
    try:
        os.kill(number, 0)
    except ProcessLookupError:
        return False
    return True
