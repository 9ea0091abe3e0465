"""django-nobroker with a task that has @many."""

import os

from django_nobroker import many, task

from . import nobroker_tasks, work


@task
@many(int(os.environ["BENCHMARK_SIZE"]))
def items(numbers):
    """Do nothing for each item."""
    for _ in numbers:
        work.noop()


class Contestant(nobroker_tasks.Contestant):
    """Keeps each item's job and result."""

    def enqueue_many(self, count):
        items.enqueue_many(((number,), {}) for number in range(count))
