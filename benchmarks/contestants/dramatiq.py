"""Dramatiq on Redis. Redis as it is usually run loses what it had not saved: not durable."""

import os
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.harness import servers

from . import contract, work

broker = RedisBroker(url=servers.redis_url())
dramatiq.set_broker(broker)


@dramatiq.actor
def noop(number):
    """Do nothing."""
    work.noop()


@dramatiq.actor
def stamp(number):
    """Note when this began."""
    work.stamp(number)


class Contestant(contract.Contestant):
    """Two processes of four threads."""

    largest_call = None
    most_jobs = 10_000
    children = 2
    threads = 4
    tried = ({"threads": 1}, {"threads": 8}, {"children": 1})

    @property
    def manner(self):
        return f"{self.children} × {self.threads}, polls at least every 0.05 s"

    def prepare(self):
        # The longest pause between two looks, in milliseconds; read by the worker, 1000 by default.
        os.environ["dramatiq_worker_timeout"] = "50"  # noqa: SIM112 - its own spelling

    def enqueue(self, count):
        for number in range(count):
            noop.send(number)

    def fill(self, count):
        self.enqueue(count)

    def send_stamp(self, number):
        stamp.send(number)

    def worker_command(self):
        options = (f"--processes={self.children}", f"--threads={self.threads}", "--skip-logging")
        return [sys.executable, "-m", "dramatiq", __name__, *options]

    def is_empty(self):
        return broker.client.hlen(f"{broker.namespace}:default.msgs") == 0

    def close(self):
        broker.close()
