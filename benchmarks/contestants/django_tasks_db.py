"""django-tasks-db: the database backend from the makers of Django's tasks."""

from django.db import transaction
from django_tasks_db.models import DBTaskResult

from benchmarks.harness.servers import SQLITE

from . import tasks


class Contestant(tasks.TaskContestant):
    """Its worker runs one task at a time: two of them, and on SQLite one."""

    largest_call = None
    most_jobs = 2000
    tried = ({"processes": 1}, {"processes": 2}, {"processes": 3}, {"processes": 4})

    def __init__(self, database, name):
        super().__init__(database, name)
        self.processes = 1 if database == SQLITE else 2

    @property
    def manner(self):
        return f"{self.processes} × 1, polls every 0.05 s"

    def fill(self, count):
        with transaction.atomic():
            self.enqueue(count)

    def worker_command(self):
        return tasks.manage(
            "db_worker", "--no-startup-delay", "--interval=0.05", "--no-reload", "-v", "0"
        )

    def is_empty(self):
        waiting = DBTaskResult.objects.filter(status__in=["READY", "RUNNING"])
        return not waiting.exists()
