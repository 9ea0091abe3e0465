"""django-ox: a backend for Django's tasks with a worker of threads and processes."""

from django_ox.bulk import enqueue_many
from django_ox.models import OxTask

from benchmarks.harness.servers import SQLITE

from . import tasks


class Contestant(tasks.TaskContestant):
    """Two processes of four threads; on SQLite one, where a second only waits for the lock."""

    most_jobs = 2000
    threads = 4
    tried = (
        {"children": 1},
        {"children": 2, "threads": 1},
        {"children": 1, "threads": 1},
        {"children": 2, "threads": 8},
    )

    def __init__(self, database, name):
        super().__init__(database, name)
        self.children = 1 if database == SQLITE else 2

    @property
    def manner(self):
        return f"{self.children} × {self.threads}, polls every 0.05 s"

    def enqueue_many(self, count):
        enqueue_many(tasks.noop, [((number,), {}) for number in range(count)])

    def worker_command(self):
        size = (f"--concurrency={self.threads}", f"--processes={self.children}")
        return tasks.manage("ox_worker", "--interval=0.05", "--verbosity=0", *size)

    def is_empty(self):
        waiting = OxTask.objects.filter(status__in=["READY", "RUNNING"])
        return not waiting.exists()
