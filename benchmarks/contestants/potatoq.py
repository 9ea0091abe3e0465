"""potatoq: its backend for Django's tasks, with the project's database as the broker."""

from django.db import connection, transaction

from . import tasks


def worker_command(processes, threads):
    """Return the command of a worker that doesn't recycle its processes."""
    size = (f"--concurrency={processes}", f"--threads={threads}")
    return tasks.manage("potatoq", "worker", "--loglevel=ERROR", "--max-tasks-per-child=0", *size)


class Contestant(tasks.TaskContestant):
    """A supervisor with forked processes."""

    largest_call = None
    most_jobs = 4000
    children = 4
    tried = ({"children": 2}, {"children": 8}, {"children": 2, "threads": 4})

    @property
    def manner(self):
        return f"{self.children} × {self.threads}, no results, time limits or scheduler"

    def fill(self, count):
        with transaction.atomic():
            self.enqueue(count)

    def worker_command(self):
        return worker_command(self.children, self.threads)

    def is_empty(self):
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1 FROM potatoq_jobs LIMIT 1")
            return cursor.fetchone() is None
