"""The workloads as Django tasks."""

from django.tasks import task

from django_nobroker import policy

from . import workloads


@task
def run(workload, number):
    """Run one job."""
    workloads.run(workload, number)


@task
@policy(atomic=True)
def run_atomic(workload, number):
    """Run one job, with its acknowledgement in the same transaction."""
    workloads.run(workload, number)
