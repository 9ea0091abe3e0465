"""The work of one job, the same for every queue."""

import time

from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.contestants.work import noop as mark
from benchmarks.contestants.work import stamp


def create_rows(count):
    """Create the table of users, and one for each job."""
    call_command("migrate", "auth", verbosity=0)
    model = get_user_model()
    model.objects.bulk_create(model(username=number) for number in range(count))


def orm(number):
    """Read and save a row."""
    user = get_user_model().objects.get(username=number)
    user.first_name = "Ann"
    user.save(update_fields=["first_name"])


def atomic(number):
    """Do the same in a transaction: the queue's, if it has opened one."""
    with transaction.atomic(savepoint=False):
        orm(number)


def webhook(number):
    """Read a row and wait 50 ms."""
    get_user_model().objects.get(username=number)
    time.sleep(0.05)


def mixed(number):
    """Wait 2 ms, or 500 ms for one job in 50."""
    time.sleep(0.002 if number % 50 else 0.5)


def sleep(number):
    """Wait 100 ms."""
    time.sleep(0.1)


def tenant(number):
    """Set the search path, as django-tenants does, then read and save a row."""
    with connection.cursor() as cursor:
        cursor.execute("SET search_path = public")
    orm(number)


def cpu(number):
    """Compute in Python for some milliseconds."""
    sum(factor * number for factor in range(100_000))


WORKLOADS = {one.__name__: one for one in (orm, atomic, webhook, mixed, sleep, tenant, cpu)}


def run(workload, number):
    """Run one job, and mark its start and its end."""
    mark()
    WORKLOADS[workload](number)
    stamp(number)
    mark()
