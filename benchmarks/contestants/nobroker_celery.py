"""The tasks of the Celery contestant, on django-nobroker's bridge instead of Redis."""

from . import celery, nobroker
from .tasks import committed

app = celery.app
app.conf.update(
    broker_url="nobroker://",
    # Back to their defaults, since these only apply to a broker.
    broker_connection_retry_on_startup=None,
    worker_prefetch_multiplier=4,
)


class Contestant(nobroker.Contestant):
    """Two processes, as Celery has."""

    largest_call = None
    most_jobs = celery.Contestant.most_jobs
    processes = 2
    tried = ({"processes": 1},)

    def enqueue(self, count):
        for number in range(count):
            celery.noop.delay(number)

    def fill(self, count):
        committed(self.enqueue, count)

    def enqueue_stamp(self, number):
        return committed(celery.stamp.delay, number)

    def is_empty(self):
        return not nobroker.unfinished("celery").exists()
