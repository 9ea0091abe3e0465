"""Celery on Redis or RabbitMQ.

Neither is durable here: Redis doesn't save, and publishing doesn't wait for RabbitMQ to confirm.
"""

import os
import sys

import celery
import redis

from benchmarks.harness import servers

from . import contract, work

app = celery.Celery("benchmark", broker=servers.redis_url())
app.conf.update(
    broker_connection_retry_on_startup=True,
    task_acks_late=True,
    task_ignore_result=True,
    worker_prefetch_multiplier=100,
    worker_send_task_events=False,
)
# Chords need results.
if os.environ.get("BENCHMARK_RESULTS"):
    app.conf.update(result_backend=servers.redis_url(), task_ignore_result=False)
ON_RABBITMQ = os.environ.get("BENCHMARK_BROKER") == servers.RABBITMQ
if ON_RABBITMQ:
    app.conf.update(
        broker_url=servers.rabbitmq_url(),
        task_default_queue=os.environ["BENCHMARK_QUEUE"],
        # Its exchanges would outlive the run.
        worker_enable_remote_control=False,
    )


def worker_arguments(pool, concurrency):
    """Return the arguments of a worker that doesn't talk to other workers."""
    without = [f"--without-{what}" for what in ("gossip", "mingle", "heartbeat")]
    return [
        "worker",
        f"--pool={pool}",
        f"--concurrency={concurrency}",
        "--loglevel=ERROR",
        *without,
    ]


@app.task(name="noop")
def noop(number):
    """Do nothing."""
    work.noop()


@app.task(name="stamp")
def stamp(number):
    """Note when this began."""
    work.stamp(number)


class Contestant(contract.Contestant):
    """Acknowledged late, without results: at least once, as the others are."""

    largest_call = None
    most_jobs = 6000
    processes = 2
    children = 1
    pool = "solo"
    tried = (
        {"processes": 1},
        {"processes": 1, "children": 2, "pool": "prefork"},
        {"processes": 1, "children": 2, "pool": "threads"},
    )

    @property
    def manner(self):
        return f"{self.processes} × {self.children} ({self.pool}), acks late, prefetch 100"

    def prepare(self):
        if ON_RABBITMQ:
            self.broker = servers.rabbitmq()
            self.channel = self.broker.channel()
        else:
            self.broker = redis.Redis.from_url(servers.redis_url())

    def enqueue(self, count):
        for number in range(count):
            noop.delay(number)

    def fill(self, count):
        self.enqueue(count)

    def send_stamp(self, number):
        stamp.delay(number)

    def enqueue_chain(self, links):
        celery.chain(noop.si(number) for number in range(links)).delay()

    def enqueue_batches(self, count, members):
        for _ in range(count):
            celery.chord([noop.si(number) for number in range(members)], noop.si(members)).delay()

    def worker_command(self):
        command = [sys.executable, "-m", "celery", "-A", __name__]
        return [*command, *worker_arguments(self.pool, self.children)]

    def is_empty(self):
        if ON_RABBITMQ:
            # AMQP doesn't count unacknowledged messages, so the last acknowledgements aren't timed.
            return self.channel.queue_declare(self.name, passive=True).message_count == 0
        return self.broker.llen("celery") + self.broker.hlen("unacked") == 0

    def close(self):
        self.broker.close()
