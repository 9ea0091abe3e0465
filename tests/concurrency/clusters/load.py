"""The handlers, and as a program a web server that enqueues jobs until the file `stop` exists."""

import fcntl
import os
import sys
import time
from itertools import count
from pathlib import Path

import django
from django.db import Error, connection, transaction

from django_nobroker import policy

KEYS = 5


def note(name, value):
    with Path(os.environ["CLUSTER_NOTES"], name).open("a") as file:
        file.write(f"{value} {time.time()}\n")


def write(kind, number):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect (kind, number) VALUES (%s, %s)", [kind, number])


@policy(atomic=True)
def atomic(job):
    write("atomic", job.payload)
    time.sleep(0.02)
    note("atomic", job.payload)


@policy(atomic=True)
def tick(job):
    write("tick", int(job.scheduled_for.timestamp()))
    note("tick", job.pk)


def limited(job):
    """Hold a lock for the job's key, outside the cluster."""
    key = f"{job.queue}-{job.payload % KEYS}"
    with Path(os.environ["CLUSTER_NOTES"], key).open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("overlap", key)
        time.sleep(0.02)
        note(job.queue, job.payload)


def ordered(job):
    limited(job)


def reader(job):
    """Read a row that the job's transaction has inserted, and fail if it is missing."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT kind FROM effect WHERE id = %s", [job.payload])
        [kind] = cursor.fetchone() or ["missing"]
    note("reader", kind)
    if kind == "missing":
        raise LookupError(job.payload)


@policy(atomic=True)
def locker(job):
    """Lock and read a row that the job's transaction has updated."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT kind FROM effect WHERE id = %s FOR UPDATE", [job.payload])
        note("locker", *cursor.fetchone())


def serve(first, step):
    from django_nobroker import Limit, Queue

    for number in count(first, step):
        if Path(os.environ["CLUSTER_NOTES"], "stop").exists():
            return
        key = f"key:{number % KEYS}"
        try:
            with transaction.atomic():
                write("request", number)
                Queue("atomic").enqueue(number)
                Queue("limited").enqueue(number, limit=Limit(1, key=key))
                Queue("ordered").enqueue(number, ordered=key)
        except Error as error:
            note("failed", type(error).__name__)
            connection.close()
        else:
            note("committed", number)
        time.sleep(0.2)


if __name__ == "__main__":
    django.setup()
    serve(*map(int, sys.argv[1:]))
