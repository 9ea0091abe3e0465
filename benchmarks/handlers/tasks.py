"""The workloads as tasks of django-nobroker."""

from django_nobroker import task

from . import workloads


@task
def run(workload, number):
    """Run one job."""
    workloads.run(workload, number)


@task(atomic=True)
def run_atomic(workload, number):
    """Run one job, with its acknowledgement in the same transaction."""
    workloads.run(workload, number)
