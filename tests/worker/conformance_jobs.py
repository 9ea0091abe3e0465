"""One handler and one task for each way to execute. Their argument says how they end."""

import asyncio
import os
import threading
import weakref
from contextlib import contextmanager

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection
from django.utils import translation

from django_nobroker import Queue, Snooze, policy
from django_nobroker.tasks.framework import task
from tests.support.timeouts import wait_for_the_database
from tests.support.work import DEADLINE

CRASHED = 9
steps, threads = [], set()
# The handlers' local variables that are still in memory.
variables = weakref.WeakSet()
started, proceed = threading.Event(), threading.Event()


class Variable:
    def __init__(self):
        variables.add(self)


class Middleware:
    """Notes what it finds before and after an attempt, and marks the thread's connection."""

    @contextmanager
    def run(self, job):
        threads.add(threading.current_thread())
        steps.append(("enter", connection.in_atomic_block, translation.get_language()))
        if "cancel" in job.payload_text:
            # Here, because on SQLite nobody can write beside an atomic handler.
            Queue().cancel(id=job.id)
        connection.job = job
        try:
            yield
        finally:
            del connection.job
            steps.append(("exit", connection.in_atomic_block))


def act(ending):
    _local = Variable()
    Group.objects.create(name=ending)
    if ending == "crash":
        os._exit(CRASHED)
    # The handler's queries use the connection that middleware has prepared.
    assert connection.job
    translation.activate("de")
    if ending == "error":
        raise ValueError("out of paper")
    if ending == "snooze":
        raise Snooze(3600)
    if ending in ("timeout", "terminate"):
        started.set()
        wait_for_the_database(None)
    if ending == "shutdown":
        started.set()
        proceed.wait(DEADLINE)
        assert connection.job.stopping


def run(ending):
    _local = Variable()
    act(ending)
    if ending == "interrupt":
        started.set()
        proceed.wait(DEADLINE)


async def arun(ending):
    _local = Variable()
    await sync_to_async(act)(ending)
    if ending == "interrupt":
        started.set()
        await asyncio.sleep(DEADLINE)


def thread_handler(job):
    run(job.payload)


async def async_handler(job):
    await arun(job.payload)


@policy(atomic=True)
def atomic_handler(job):
    run(job.payload)


@policy(atomic=True)
async def async_atomic_handler(job):
    await arun(job.payload)


@task
def thread_task(ending):
    run(ending)


@task
async def async_task(ending):
    await arun(ending)


@task
@policy(atomic=True)
def atomic_task(ending):
    run(ending)


@task
@policy(atomic=True)
async def async_atomic_task(ending):
    await arun(ending)
