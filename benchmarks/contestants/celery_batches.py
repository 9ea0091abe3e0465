"""Celery on Redis with celery-batches, whose worker gathers messages for one call."""

import os

from celery_batches import Batches

from . import celery, work

SIZE = int(os.environ["BENCHMARK_SIZE"])
# A call can only have messages that its worker has prefetched.
PREFETCH = max(4 * SIZE, 1000)
celery.app.conf.update(worker_prefetch_multiplier=PREFETCH)


@celery.app.task(name="items", base=Batches, flush_every=SIZE, flush_interval=0.05)
def items(requests):
    """Do nothing for each item."""
    for _ in requests:
        work.noop()


class Contestant(celery.Contestant):
    """Acknowledged late, without results."""

    def fill(self, count):
        for number in range(count):
            items.delay(number)

    def worker_command(self):
        return [__name__ if word == celery.__name__ else word for word in super().worker_command()]


app = celery.app
