"""Jobs that leave things on their session and fail, and the jobs that follow them."""

import asyncio
import time
from contextlib import closing, nullcontext, suppress

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import DatabaseError, connection, connections, transaction

from django_nobroker import task

from .jobs import PlannedFailure
from .parts import ask

SETTING = {
    "postgresql": "SET lock_timeout = '7min'",
    "mysql": "SET SESSION sql_mode = 'ANSI'",
    "sqlite": "PRAGMA foreign_keys = OFF",
}
# The test creates set_tenant(). A statement that calls it looks like any query.
TENANT = dict.fromkeys(["postgresql", "mysql"], "SELECT set_tenant('acme')")
LOCK = {
    "postgresql": "SELECT pg_advisory_lock_shared(7)",
    "mysql": "SELECT GET_LOCK(MD5(RAND()), 0)",
}

DESCRIPTION = {
    "postgresql": [
        "SELECT name, setting FROM pg_settings",
        "SELECT current_user, current_setting('app.tenant', true)",
        "SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
        "SELECT name FROM pg_cursors",
        "SELECT * FROM scratch",
    ],
    "mysql": [
        """SHOW SESSION VARIABLES WHERE variable_name NOT IN ('timestamp', 'pseudo_thread_id',
        'rand_seed1', 'rand_seed2', 'identity', 'last_insert_id', 'last_gtid', 'statement_id')""",
        "SELECT CURRENT_USER(), DATABASE(), @tenant, RELEASE_ALL_LOCKS()",
        "SELECT * FROM scratch",
    ],
    "sqlite": ["PRAGMA foreign_keys", "SELECT * FROM scratch"],
}

# A traceback may keep a failed job's iterator until a later job is running. This always does.
_iterators = []


def leave_iterator():
    rows = Group.objects.iterator(chunk_size=1)
    next(rows)
    _iterators.append(rows)
    # From here, so that no other thread closes it while this job is still running.
    raise PlannedFailure


def leave_iterator_after_own_sql():
    ask("SELECT 1")
    leave_iterator()


def leave_setting():
    ask(SETTING[connection.vendor])


def leave_tenant():
    ask(TENANT.get(connection.vendor, "SELECT 1"))


def leave_lock():
    ask(LOCK.get(connection.vendor, "SELECT 1"))


def leave_table():
    ask("CREATE TEMPORARY TABLE scratch (n int)")


THINGS = [name for name in list(globals()) if name.startswith("leave_")]
# How a job calls the function that sends its queries.
WAYS = {
    "directly": lambda function: function(),
    "async_to_sync": lambda function: async_to_sync(sync_to_async(function))(),
    "asyncio.run": lambda function: asyncio.run(sync_to_async(function)()),
}


@task(max_attempts=1)
def leaves(thing, way, in_transaction):
    def leave_and_fail():
        with transaction.atomic() if in_transaction else nullcontext():
            globals()[thing]()
            raise PlannedFailure

    WAYS[way](leave_and_fail)


@task(max_attempts=1)
def writes(name, way):
    """Write a row, and return what tells the session from a new login's."""

    def write():
        with transaction.atomic():
            Group.objects.create(name=name)
            _iterators.clear()
            time.sleep(0.005)
        return [repr(row) for row in describe(connection) ^ describe_new_login()]

    return WAYS[way](write)


def describe(session):
    rows = set()
    for query in DESCRIPTION[session.vendor]:
        with suppress(DatabaseError), session.cursor() as cursor:
            cursor.execute(query)
            rows |= {query, *cursor.fetchall()}
    return rows


def describe_new_login():
    new = connections.create_connection("default")
    options = new.settings_dict["OPTIONS"].copy()
    options.pop("pool", None)
    new.settings_dict = new.settings_dict | {"OPTIONS": options}
    with closing(new):
        return describe(new)
