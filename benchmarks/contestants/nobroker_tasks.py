"""django-nobroker as the backend of Django's tasks: results, signals and all."""

from django.db import transaction
from django.tasks import default_task_backend

from django_nobroker import Batch, Limit, task

from . import tasks, work
from .nobroker import unfinished


@task(limit=Limit(1, key="{number}"))
def limited(number):
    """Wait for a moment, with a key that no other job has."""
    work.slow(number)


class Contestant(tasks.TaskContestant):
    """Enqueues tasks; the worker is the same as for plain handlers."""

    tried = ({"threads": 4}, {"processes": 2})

    def enqueue_many(self, count):
        calls = [((number,), {}) for number in range(count)]
        default_task_backend.enqueue_many(tasks.noop, calls)

    def enqueue_limited(self, numbers):
        for number in numbers:
            limited.enqueue(number)

    @transaction.atomic
    def enqueue_chain(self, links):
        last = tasks.noop.enqueue(0)
        for number in range(1, links):
            last = tasks.noop.using(after=last).enqueue(number)

    def enqueue_batches(self, count, members):
        for _ in range(count):
            with Batch() as batch:
                for number in range(members):
                    tasks.noop.using(batch=batch).enqueue(number)
                tasks.noop.using(after=batch).enqueue(members)

    def worker_command(self):
        return tasks.manage("nobroker_work", "-v", "0", f"--concurrency={self.threads}")

    def is_empty(self):
        return not unfinished(tasks.noop.queue_name).exists()
