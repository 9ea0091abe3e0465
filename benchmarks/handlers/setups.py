"""The set-ups that `benchmarks.realistic` compares. This module imports none of the queues."""

from typing import NamedTuple

from benchmarks.harness.servers import POSTGRESQL, RABBITMQ, REDIS

# What a set-up is tuned for. Each is compared with the others that have the same aim.
FEWEST_REPEATS = "Fewest repeats"
DEFAULTS = "Defaults"
THROUGHPUT = "Throughput"
AIMS = (FEWEST_REPEATS, DEFAULTS, THROUGHPUT)
# Celery's worker_prefetch_multiplier for each aim.
MULTIPLIERS = {FEWEST_REPEATS: 1, DEFAULTS: 4, THROUGHPUT: 100}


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
    aim: str = THROUGHPUT
    # django-nobroker's --prefetch, or Celery's multiplier.
    prefetch: float | None = None

    @property
    def name(self):
        """Its name in tables and results."""
        return f"{self.queue} ({self.description})" if self.description else self.queue


def _celery(aim, pool, driver, broker, **options):
    multiplier = MULTIPLIERS[aim]
    description = f"{pool}, multiplier {multiplier}"
    return Setup("Celery", description, driver, broker, aim=aim, prefetch=multiplier, **options)


def _celery_setups(aim):
    return (
        _celery(aim, "prefork pool on RabbitMQ", "Celery", RABBITMQ),
        _celery(aim, "solo workers on RabbitMQ", "SoloCelery", RABBITMQ),
        _celery(aim, "thread pool on RabbitMQ", "ThreadedCelery", RABBITMQ, needs_threads=True),
        _celery(aim, "solo workers on Redis", "SoloCelery", REDIS),
    )


BARE = Setup("No queue", "", "Bare")
SETUPS = (
    Setup("django-nobroker", "--prefetch 0", "Nobroker", aim=FEWEST_REPEATS, prefetch=0),
    *_celery_setups(FEWEST_REPEATS),
    Setup("django-nobroker", "defaults", "Nobroker", aim=DEFAULTS),
    *_celery_setups(DEFAULTS),
    # A common set-up, but the slowest one.
    _celery(DEFAULTS, "prefork pool on Redis", "Celery", REDIS),
    Setup("procrastinate", "defaults", "Procrastinate", aim=DEFAULTS),
    Setup("django-nobroker", "--prefetch 0.5", "Nobroker", prefetch=0.5),
    *_celery_setups(THROUGHPUT),
    Setup("procrastinate", "fetching ahead", "TunedProcrastinate"),
    Setup("potatoq", "on PostgreSQL", "Potatoq"),
    Setup("potatoq", "on Redis", "Potatoq", REDIS),
)
