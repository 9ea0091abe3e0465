"""A task and a handler that die as they are told to, and their failure hook."""

import asyncio

from django_nobroker import policy
from django_nobroker.tasks.framework import task


@task(queue_name="hooks")
def clean_up(dead_id):
    pass


@task(queue_name="work")
@policy(max_attempts=1, on_dead=clean_up)
async def die(how):
    if how == "raise":
        raise ValueError
    await asyncio.Event().wait()


@policy(on_dead=clean_up)
async def handler(job):
    await die.acall(job.payload)
