"""Handlers that leave something behind in their process or overrun their limit."""

import atexit
import logging
import multiprocessing
import os
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial

from django.db import transaction

from django_nobroker import Reject, policy, task
from django_nobroker.worker.connections.jobs.caches import ThreadCaches
from tests.support.rows import HOUR
from tests.worker.limits import reach_limit

from . import scene


@cache
def helper():
    """Start a program for all jobs of this process, which outlives any process group."""
    return subprocess.Popen(["sleep", "600"], start_new_session=True)


@cache
def pool():
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


def semaphores():
    """Return the files of the named semaphores that this process has open."""
    with open("/proc/self/maps") as maps:
        inodes = {int(line.split()[4]) for line in maps if "/dev/shm/sem." in line}
    return [one.path for one in os.scandir("/dev/shm") if one.inode() in inodes]


@policy(timeout=HOUR)
def act(job):
    """Do each thing that the payload lists."""
    scene.mark("started", os.getpid())
    for action in job.payload:
        ACTIONS[action](job)


def overrun(job):
    reach_limit(job)
    time.sleep(scene.PATIENCE)


def use_pool(job):
    pool().submit(abs, -1).result()
    for path in semaphores():
        scene.mark("semaphores", path)


def use_slow_cache(job):
    """Keep the job in the worker for a moment after its attempt, while its caches are closed."""
    ThreadCaches.close = lambda self: time.sleep(0.5)


def log_and_fail(job):
    logging.info("from the job")  # noqa: LOG015
    raise Reject("no")


def overrun_on_commit(job):
    with transaction.atomic():
        transaction.on_commit(partial(overrun, job))


def count(job):
    from opentelemetry.metrics import get_meter

    get_meter("shop").create_counter("jobs").add(1)


ACTIONS = {
    "overrun": overrun,
    "overrun on commit": overrun_on_commit,
    "count": count,
    "queue": lambda job: scene.mark("queue", job.queue),
    "wait": lambda job: scene.wait("go"),
    "helper": lambda job: scene.mark("helper", helper().pid),
    "pool": use_pool,
    "slow cache": use_slow_cache,
    "chdir": lambda job: os.chdir("/"),
    "setenv": lambda job: os.environ.update(DJANGO_SETTINGS_MODULE="nosuch"),
    "atexit": lambda job: atexit.register(scene.mark, "atexit"),
    "hanging atexit": lambda job: atexit.register(time.sleep, 600),
    "thread": lambda job: threading.Thread(target=time.sleep, args=[600], name="refresh").start(),
    "print": lambda job: print("from the job"),  # noqa: T201
    "log": log_and_fail,
}


@task(takes_context=True, timeout=HOUR, max_attempts=1)
def ignore_limit(context, is_slow):
    """Run for ever if `is_slow`, like a loop with a bare `except`."""
    reach_limit(context.job, after=0.5 if is_slow else HOUR)
    while is_slow:
        try:
            time.sleep(1)
        except BaseException:
            continue
