"""Runs the tasks of all queues."""

from django_nobroker.worker import Worker, WorkerOptions

CALL = '{"args": [], "kwargs": {}}'


def drain(**options):
    """Run what is due with a worker for all queues; return what it did."""
    options = {"burst": True, "handle_signals": False, "poll_interval": 0.01, **options}
    return Worker.serving(WorkerOptions.checked(**options)).run()
