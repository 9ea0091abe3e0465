"""The set-ups that `benchmarks.realistic` compares. This module imports none of the queues."""

from typing import NamedTuple

from benchmarks.servers import POSTGRESQL, RABBITMQ, REDIS


class Setup(NamedTuple):
    """One way to run a queue."""

    queue: str
    description: str
    # The name of its class in queues.py.
    driver: str
    # The server that holds the jobs. Handlers always use PostgreSQL.
    broker: str = POSTGRESQL
    # Whether it is left out with --processes.
    needs_threads: bool = False

    @property
    def name(self):
        """Its name in tables and results."""
        return f"{self.queue} ({self.description})" if self.description else self.queue


BARE = Setup("No queue", "", "Bare")
SETUPS = (
    Setup("django-nobroker", "", "Nobroker"),
    Setup("Celery", "prefork pool on Redis", "Celery", REDIS),
    Setup("Celery", "solo workers on Redis", "SoloCelery", REDIS),
    Setup("Celery", "prefork pool on RabbitMQ", "Celery", RABBITMQ),
    Setup("Celery", "solo workers on RabbitMQ", "SoloCelery", RABBITMQ),
    Setup("Celery", "thread pool on RabbitMQ", "ThreadedCelery", RABBITMQ, needs_threads=True),
    Setup("procrastinate", "defaults", "Procrastinate"),
    Setup("procrastinate", "fetching ahead", "TunedProcrastinate"),
    Setup("potatoq", "on PostgreSQL", "Potatoq"),
    Setup("potatoq", "on Redis", "Potatoq", REDIS),
)
