"""Celery on Redis. Redis as it is usually run loses what it had not saved: not durable."""

import sys

import celery
import redis

from benchmarks import servers

from . import contract, work

app = celery.Celery("benchmark", broker=servers.redis_url())
app.conf.update(
    broker_connection_retry_on_startup=True,
    task_acks_late=True,
    task_ignore_result=True,
    worker_prefetch_multiplier=100,
    worker_send_task_events=False,
)


@app.task(name="noop")
def noop(number):
    """Do nothing."""
    work.noop()


@app.task(name="stamp")
def stamp(number):
    """Note when this began."""
    work.stamp(number)


class Contestant(contract.Contestant):
    """Two children, acknowledged late, without results: at least once, as the others are."""

    largest_call = None
    most_jobs = 6000
    children = 2
    pool = "prefork"
    tried = ({"children": 1}, {"children": 4}, {"pool": "threads"}, {"pool": "solo"})

    @property
    def manner(self):
        return f"1 × {self.children} ({self.pool}), acks late, prefetch 100"

    def prepare(self):
        self.redis = redis.Redis.from_url(servers.redis_url())

    def enqueue(self, count):
        for number in range(count):
            noop.delay(number)

    def fill(self, count):
        self.enqueue(count)

    def send_stamp(self, number):
        stamp.delay(number)

    def worker_command(self):
        without = [f"--without-{what}" for what in ("gossip", "mingle", "heartbeat")]
        command = [sys.executable, "-m", "celery", "-A", __name__, "worker"]
        size = [f"--concurrency={self.children}", f"--pool={self.pool}"]
        return [*command, *size, "--loglevel=ERROR", *without]

    def is_empty(self):
        return self.redis.llen("celery") + self.redis.hlen("unacked") == 0

    def close(self):
        self.redis.close()
