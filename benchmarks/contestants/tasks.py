"""What contestants that are backends for Django's tasks have in common."""

import sys
import time

from django.core.management import call_command
from django.db import connection, transaction
from django.tasks import task

from . import contract, work


@task
def noop(number):
    """Do nothing."""
    work.noop()


@task
def stamp(number):
    """Note when this began."""
    work.stamp(number)


@task
def slow(number):
    """Wait for a moment."""
    work.slow(number)


def committed(enqueue, *args):
    """Enqueue in a transaction; return when its commit was done, before any other hook of it."""
    times = []
    with transaction.atomic():
        transaction.on_commit(lambda: times.append(time.monotonic()))
        enqueue(*args)
    return times[0]


def manage(command, *arguments):
    """Return the command line that runs a management command."""
    return [sys.executable, "-m", "django", command, *arguments]


class TaskContestant(contract.Contestant):
    """Enqueues Django's tasks."""

    def prepare(self):
        call_command("migrate", verbosity=0)

    def enqueue(self, count):
        for number in range(count):
            noop.enqueue(number)

    def enqueue_stamp(self, number):
        return committed(stamp.enqueue, number)

    def enqueue_slow(self, numbers):
        with transaction.atomic():
            for number in numbers:
                slow.enqueue(number)

    def close(self):
        connection.close()
