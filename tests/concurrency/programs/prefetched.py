"""Short tasks of each kind, which mark their start."""

import asyncio
import time

from django_nobroker import Limit, Rate, task

from . import scene

SECONDS = 0.003


@task
def plain(name):
    scene.mark("started", name)
    time.sleep(SECONDS)


@task
async def waiting(name):
    scene.mark("started", name)
    await asyncio.sleep(SECONDS)


@task(atomic=True)
def atomic(name):
    plain.call(name)


@task(limit=Limit(9, key="erp"), rate=Rate(900, key="api"))
def gated(name):
    plain.call(name)


TASKS = (plain, waiting, atomic, gated)
