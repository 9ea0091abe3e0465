"""The site's tasks. Each logs, reads the replica and the cache, and checks its tenant."""

import asyncio
import logging
import os
import time
from contextlib import suppress

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group, Permission
from django.core.cache import cache
from django.db import connections, transaction

from django_nobroker import Job, Limit, Snooze, send, task
from django_nobroker.log import running_claim
from tests.concurrency.programs import scene
from tests.support.sessions import end_own_session

from . import parts
from .celery import app

logger = logging.getLogger("shop")

JOBS = []


class PlannedFailure(Exception):
    pass


def ordinary(**options):
    def add(function):
        JOBS.append(task(takes_context=True, max_attempts=5, **options)(function))
        return JOBS[-1]

    return add


def work(job):
    logger.info("Starting %s.", job)
    Permission.objects.exists()
    # Jobs must overlap to need each other's connections.
    time.sleep(0.01)
    cache.get(job.pk)
    Permission.objects.exists()
    if (tenant := parts.current_tenant()) != parts.tenant_of(job):
        scene.mark("broken", f"{job.task} has the tenant {tenant}, not {parts.tenant_of(job)}")
    logger.info("Finished %s.", job)


awork = sync_to_async(work)


def begin_call(job, name):
    scene.mark("paid", f"{job.task} {job.pk} {name}")
    connection = connections[job._state.db]
    if os.environ["FURNISHED_EVENT"] == "cut" and connection.connection is not None:
        end_own_session(connection)


def pay(job, name):
    begin_call(job, name)
    scene.wait("answer")


async def apay(job, name):
    await sync_to_async(begin_call)(job, name)
    await asyncio.to_thread(scene.wait, "answer")


def rows():
    return Group.objects.filter(name="first")


@ordinary()
def reads_first(context):
    work(context.job)


@ordinary()
def writes_first(context):
    Group.objects.get_or_create(name=context.job.pk)
    work(context.job)


@ordinary(atomic=True)
def atomic(context):
    Group.objects.create(name=context.job.pk)
    work(context.job)


@ordinary(limit=Limit(2))
def locks(context):
    with transaction.atomic():
        rows().select_for_update().get()
        work(context.job)


@ordinary()
def iterates(context):
    for _ in rows().iterator():
        work(context.job)


@ordinary()
def steps_and_sleeps(context):
    context.job.step("before", work, context.job)
    context.job.sleep("pause", 0.01)
    context.job.step("after", work, context.job)


@ordinary()
def loops(context):
    with context.job.each(rows().using(context.job._state.db)) as groups:
        for _ in groups:
            work(context.job)


@task
def approve(pk):
    send(Job.objects.get(pk=pk), "approval", True)


@ordinary()
def receives(context):
    context.job.step("ask", lambda: approve.enqueue(context.job.pk).id)
    context.job.receive("approval")
    work(context.job)


@ordinary()
def remembers(context):
    work(context.job)
    context.job.remember("call", pay, context.job, "call")
    work(context.job)


@ordinary()
def catches_errors(context):
    job = context.job
    for name in "ab":
        with suppress(Exception):
            job.remember(name, pay, job, name)
            Group.objects.get_or_create(name=f"answer {job.pk} {name}")


@app.task(ignore_result=True)
def celery_task():
    work(running_claim().job)


@ordinary()
def sends_to_celery(context):
    if parts.has("celery"):
        with transaction.atomic():
            celery_task.delay()
            celery_task.delay()


@ordinary()
def snoozes(context):
    work(context.job)
    if not context.job.snoozes:
        raise Snooze(0)


@ordinary()
def calls_async_code(context):
    async_to_sync(awork)(context.job)


@ordinary()
async def waits(context):
    await awork(context.job)
    await asyncio.sleep(0.01)
    await awork(context.job)


@ordinary()
async def gathers(context):
    job = context.job
    await asyncio.gather(*(job.aremember(name, apay, job, name) for name in "abc"))
    await awork(job)


@ordinary()
async def fails_once(context):
    job = context.job

    async def fail():
        if not scene.path(f"failed-{job.pk}").exists():
            scene.mark(f"failed-{job.pk}")
            raise PlannedFailure

    await asyncio.gather(job.aremember("call", apay, job, "call"), fail())
    await awork(job)


@ordinary()
async def streams(context):
    async for _ in rows().aiterator():
        await awork(context.job)


@ordinary()
async def tracks(context):
    await parts.tracker.track(context.job.pk)


@task
def mails(wave):
    """Runs until it is stopped."""
    scene.mark("mailed", wave)
    while True:
        Group.objects.exists()
        time.sleep(0.01)
