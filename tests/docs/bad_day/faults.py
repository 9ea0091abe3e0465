"""The middleware and the router with which a story causes faults."""

from contextlib import contextmanager


class CrashMiddleware:
    """Loses the outcome of each job's first complete run, as a worker's crash would."""

    allows_shared_calls = True
    # The IDs of the jobs that have crashed, or None while no job should.
    crashed = None

    @contextmanager
    def run(self, job):
        yield
        if self.crashed is not None and job.pk not in self.crashed:
            self.crashed.add(job.pk)
            raise ConnectionError("The worker has crashed.")


class ReplicaRouter:
    """Sends reads to a second connection, which can't see the story's open transaction."""

    is_lagging = False

    def db_for_read(self, model, **hints):
        return "replica" if self.is_lagging else "default"

    def db_for_write(self, model, **hints):
        return "default"

    def allow_relation(self, *args, **hints):
        return True
