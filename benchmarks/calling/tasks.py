"""The job as a Django task."""

from django.tasks import task

from . import jobs


@task
async def ask(number):
    """Run one job."""
    await jobs.run(number)
