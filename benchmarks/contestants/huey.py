"""huey on SQLite, with fsync: a job is taken out of the file before it is run, at most once."""

import os
import signal
import sys

from huey import SqliteHuey

from . import contract, work

queue = SqliteHuey(
    "benchmark", filename=os.environ["BENCHMARK_NAME"], fsync=True, results=False, timeout=30
)


@queue.task()
def noop(number):
    """Do nothing."""
    work.noop()


@queue.task()
def stamp(number):
    """Note when this began."""
    work.stamp(number)


class Contestant(contract.Contestant):
    """One thread: on SQLite a second one waits for the lock that the first one holds."""

    largest_call = None
    most_jobs = 10_000
    stop = signal.SIGINT
    kind = "thread"
    tried = ({"threads": 2}, {"threads": 2, "kind": "process"})

    @property
    def manner(self):
        return f"1 × {self.threads} ({self.kind}), polls every 0.01 to 0.05 s, at most once"

    def prepare(self):
        queue.storage.initialize_schema()

    def enqueue(self, count):
        for number in range(count):
            noop(number)

    def fill(self, count):
        self.enqueue(count)

    def send_stamp(self, number):
        stamp(number)

    def worker_command(self):
        options = ("-w", self.threads, "-k", self.kind, "-d", "0.01", "-m", "0.05", "-q", "-n")
        return [sys.executable, "-m", "huey.bin.huey_consumer", f"{__name__}.queue", *options]

    def is_empty(self):
        return len(queue) == 0
