"""What a contestant can do. One file for each says how, in that project's own words.

The module of a contestant is imported by the program that measures and by its workers: handlers
stand at its top level, and nothing happens on import but definitions.
"""

import signal
import time


class Contestant:
    """One queue on one database, driven at the best settings found for two cores.

    Jobs are of two kinds: a no-op, enqueued with a small integer, whose handler calls
    `work.noop()`, and one that calls `work.stamp(number)` with the number it was enqueued with.
    """

    # What one call of enqueue_many() can take: None where the project has no such call.
    largest_call = 1000
    # The most jobs to drain, for one so slow that more would only take longer.
    most_jobs = None
    # Worker processes that are started side by side; threads, or jobs at a time, of each.
    processes = 1
    threads = 1
    # Other settings of the worker that were tried, as attributes: see benchmarks/tuning.py.
    tried = ()
    # How its worker is asked to finish.
    stop = signal.SIGTERM

    def __init__(self, database, name):
        self.database = database
        self.name = name

    @property
    def manner(self):
        """How its worker is run, for the reader."""
        return f"{self.processes} × {self.threads}"

    def prepare(self):
        """Make the tables, and connect."""
        raise NotImplementedError

    def enqueue(self, count):
        """Enqueue so many no-ops, each in a commit of its own."""
        raise NotImplementedError

    def enqueue_many(self, count):
        """Enqueue so many no-ops in one call and one commit."""
        raise NotImplementedError

    def fill(self, count):
        """Enqueue so many no-ops in the quickest way there is."""
        for begin in range(0, count, self.largest_call):
            self.enqueue_many(min(self.largest_call, count - begin))

    def enqueue_stamp(self, number):
        """Enqueue a job that stamps; return when its commit was known here to be done."""
        self.send_stamp(number)
        return time.monotonic()

    def send_stamp(self, number):
        """Enqueue a job that stamps."""
        raise NotImplementedError

    def enqueue_slow(self, numbers):
        """Enqueue a job that calls `work.slow()` for each number, in one commit."""
        raise NotImplementedError

    def enqueue_chain(self, links):
        """Enqueue so many no-ops that each wait for the one before."""
        raise NotImplementedError

    def enqueue_batches(self, count, members):
        """Enqueue so many batches of no-ops, each with one more that waits for its members."""
        raise NotImplementedError

    def worker_command(self):
        """Return the command that runs a worker."""
        raise NotImplementedError

    def one_slot_command(self):
        """Return the command of a worker that runs one job at a time."""
        return self.worker_command()

    def is_empty(self):
        """Whether the queue holds no job that has not been finished and noted as such."""
        raise NotImplementedError

    def close(self):
        """Disconnect."""
