"""The jobs of the chaos test: what they do, and how they are enqueued.

A payload says how its job behaves: `takes` seconds, and `fails` "first" or "always". Each run
leaves a mark when it begins and another when it ends: "JOB PID TIME begins".
"""

import asyncio
import os
import signal
import time

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth.models import User
from django.db import transaction

from django_nobroker import Queue, policy
from django_nobroker.tasks.framework import task

from . import scene
from .importing import CALLS

HERE = "tests.concurrency.programs.chaos_jobs"
NOBROKER = {
    "BACKOFF": {"base": 0.1, "max_delay": 1.0},
    "MAX_ATTEMPTS": 5,
    "VISIBILITY_TIMEOUT": 5.0,
    "QUEUES": {
        "plain": {"HANDLER": f"{HERE}.plain"},
        "coroutine": {"HANDLER": f"{HERE}.coroutine"},
        # A broken session costs each job in its transaction an attempt.
        "atomic": {"HANDLER": f"{HERE}.atomic", "MAX_ATTEMPTS": 50},
        "slow": {"HANDLER": f"{HERE}.plain", "VISIBILITY_TIMEOUT": 15.0},
        # Its jobs hold transactions of their own, which a broken session fails.
        "imports": {"HANDLER": f"{HERE}.long_transaction", "MAX_ATTEMPTS": 50},
        # Their jobs send queries, which a broken session fails.
        "rows": {"HANDLER": f"{HERE}.rows", "MAX_ATTEMPTS": 50},
        "async-rows": {"HANDLER": f"{HERE}.async_rows", "MAX_ATTEMPTS": 50},
        # Only for workers with a parent: its jobs take their process with them.
        "deadly": {"HANDLER": f"{HERE}.deadly", "MAX_ATTEMPTS": 50},
    },
}
DEADLY = ("hangs", "crashes", "leaves", "eats memory")
QUEUES = ("plain", "coroutine", "atomic", "slow", "tasks")


class Meant(Exception):
    """The failure that a job was enqueued with."""


def begin(job, fails):
    mark(job, "begins")
    if fails == "always" or (fails == "first" and job.attempts == 1):
        raise Meant(fails)


def mark(job, word):
    scene.mark("runs", f"{job.id} {os.getpid()} {time.time():.3f} {word}")


def run(job, takes, fails=""):
    begin(job, fails)
    time.sleep(takes)
    mark(job, "ends")


async def run_async(job, takes, fails=""):
    begin(job, fails)
    await asyncio.sleep(takes)
    mark(job, "ends")


def run_atomic(job, takes, fails=""):
    """Write a row instead of the last mark: it is there only if the run was committed."""
    begin(job, fails)
    time.sleep(takes)
    LogEntry.objects.create(
        user_id=1, action_flag=CHANGE, object_id=str(job.id), change_message=str(os.getpid())
    )


def plain(job):
    run(job, **job.payload)


async def coroutine(job):
    await run_async(job, **job.payload)


def rows(job):
    """Read a row, wait, and write it."""
    begin(job, "")
    user = User.objects.get()
    time.sleep(job.payload)
    user.save(update_fields=["last_name"])
    mark(job, "ends")


async def async_rows(job):
    begin(job, "")
    user = await User.objects.aget()
    await asyncio.sleep(job.payload)
    await user.asave(update_fields=["last_name"])
    mark(job, "ends")


@policy(atomic=True)
def atomic(job):
    run_atomic(job, **job.payload)


def long_transaction(job):
    """Make a call on the job's own row, and keep the transaction open beyond the lease."""
    begin(job, "")
    with transaction.atomic():
        CALLS[job.payload](job)
        time.sleep(7.0)
    time.sleep(1.0)
    mark(job, "ends")


@policy(timeout=1)
def deadly(job):
    """Hang, crash or leave at the first attempt, as the payload says."""
    begin(job, "")
    if job.attempts == 1:
        if job.payload == "hangs":
            time.sleep(600)
        scene.mark("crashes", f"{os.getpid()} {time.time():.3f}")
        if job.payload == "leaves":
            os._exit(1)
        if job.payload == "eats memory":
            # As the system does when there is none left.
            os.kill(os.getpid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGSEGV)
        # The signal may take a while to reach this thread.
        time.sleep(600)
    mark(job, "ends")


@task(takes_context=True)
def plain_task(context, **how):
    run(context.job, **how)


@task(takes_context=True)
@policy(max_attempts=1)
def single_task(context, **how):
    run(context.job, **how)


@task(takes_context=True)
async def coroutine_task(context, **how):
    await run_async(context.job, **how)


@task(takes_context=True)
@policy(atomic=True)
def atomic_task(context, **how):
    run_atomic(context.job, **how)


TASKS = (plain_task, single_task, coroutine_task, atomic_task)


def enqueue_long():
    """Enqueue jobs that lose their leases unless these are renewed; return their ids."""
    # Other workers take two or three seconds to recover a lease that has expired.
    takes = 2 * NOBROKER["VISIBILITY_TIMEOUT"]
    queues = ("plain", "plain", "plain", "coroutine")
    return [Queue(queue).enqueue({"takes": takes}, priority=10).id for queue in queues]


def enqueue_some(rng):
    """Enqueue one job, or a burst of them; return their ids."""
    with transaction.atomic():
        if rng.random() < 0.02:
            # Workers lease many quick jobs ahead.
            jobs = Queue("plain").enqueue_many(
                [{"takes": 0.005}] * 300, max_attempts=rng.choice((1, 5))
            )
            return [job.id for job in jobs]
        if rng.random() < 0.02:
            return [Queue("deadly").enqueue(rng.choice(DEADLY)).id]
        if rng.random() < 0.01:
            return [Queue("imports").enqueue(rng.choice(sorted(CALLS))).id]
        if rng.random() < 0.3:
            queue = Queue(rng.choice(("rows", "async-rows")))
            return [job.id for job in queue.enqueue_many(rng.choices((0.0, 0.1, 0.3), k=8))]
        return [enqueue_one(rng) for _ in range(rng.choice((1, 1, 20)))]


def enqueue_one(rng):
    """Enqueue a task or a payload; return the job's id."""
    # The longest run outlasts the shorter leases.
    how = {"takes": rng.choices((0.0, 0.01, 0.1, 7.0), (200, 60, 60, 1))[0]}
    if rng.random() < 0.1:
        how["fails"] = rng.choice(("first", "first", "first", "always"))
    queue, priority = rng.choice(QUEUES), rng.choice((-5, 0, 0, 5))
    is_single = queue != "atomic" and "fails" not in how and rng.random() < 0.2
    if queue == "tasks" or rng.random() < 0.3:
        tasks = (single_task,) if is_single else (plain_task, coroutine_task)
        task = atomic_task if queue == "atomic" else rng.choice(tasks)
        return int(task.using(queue_name=queue, priority=priority).enqueue(**how).id)
    attempts = 1 if is_single else None
    return Queue(queue).enqueue(how, priority=priority, max_attempts=attempts).id
