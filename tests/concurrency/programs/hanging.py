"""Handlers that never end by themselves, each with a time limit."""

import asyncio
import ctypes
import logging
import os
import signal
import socket
import threading
import time
from contextlib import suppress

from django.contrib.auth.models import Group
from django.db import connection
from django.db.models import F

from django_nobroker import policy
from testproject.shop.models import OrderLine

from . import scene

LIMIT = 2
STATEMENTS = {
    "postgresql": "SELECT pg_sleep(600)",
    "mysql": "SELECT SLEEP(600)",
    "sqlite": "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x FROM n) SELECT MAX(x) FROM n",
}


def sleep():
    time.sleep(600)


def compute():
    while True:
        pass


def lock():
    held = threading.Lock()
    held.acquire()
    held.acquire()


def wait_for_network():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)


def wait_for_database():
    with connection.cursor() as cursor:
        cursor.execute(STATEMENTS[connection.vendor])


KINDS = {
    function.__name__: function
    for function in (sleep, compute, lock, wait_for_network, wait_for_database)
}


@policy(timeout=LIMIT)
def hang_first(job):
    """Hang in the way that the payload names at the first attempt; note all others."""
    if job.attempts == 1 and job.payload in KINDS:
        KINDS[job.payload]()
    scene.mark("done", job.payload)


def swallow():
    while True:
        with suppress(BaseException):
            sleep()


def reset_signals():
    # The timer of the limit would end the process, if the worker used enough CPU time meanwhile.
    for number in signal.valid_signals() - {signal.SIGVTALRM}:
        with suppress(OSError):
            signal.signal(number, signal.SIG_DFL)
    sleep()


def block_in_c():
    libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(128)
    libc.pthread_mutex_lock(mutex)
    libc.pthread_mutex_lock(mutex)


def fork():
    if pid := os.fork():
        scene.mark("forks", pid)
    sleep()


UNRULY = {function.__name__: function for function in (swallow, reset_signals, block_in_c, fork)}


@policy(timeout=0.5)
def resist_first(job):
    """Resist the time limit in the way that the payload names at the first attempt."""
    if job.attempts == 1 and job.payload in UNRULY:
        UNRULY[job.payload]()
    scene.mark("done", job.payload)


@policy(timeout=LIMIT)
def hang_in_log(job):
    """Hang while holding the lock of a log handler."""
    handler = logging.Handler()
    handler.emit = lambda record: sleep()
    handler.handle(logging.makeLogRecord({}))


@policy(timeout=LIMIT)
async def hang_on_loop_first(job):
    """The same as a coroutine that takes no notice of being cancelled."""
    while job.attempts == 1 and job.payload == "swallow":
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            scene.mark("cancelled")
    scene.mark("done", job.payload)


@policy(timeout=LIMIT, atomic=True)
def count_and_hang_first(job):
    """Add 1 to the row of the payload and, at the first attempt of some, never come back."""
    OrderLine.objects.filter(pk=job.payload["line"]).update(quantity=F("quantity") + 1)
    Group.objects.create(name=f"effect {job.payload['line']}")
    if job.attempts == 1 and job.payload["kind"]:
        KINDS[job.payload["kind"]]()
