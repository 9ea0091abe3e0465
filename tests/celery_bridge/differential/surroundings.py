"""An application whose tasks use each feature inside what Django code does around it."""

import logging
import logging.config
from contextlib import suppress
from functools import partial

from celery import Celery, Task, group, signals
from celery.utils.log import get_task_logger
from django.db import IntegrityError, close_old_connections, connection, transaction

from ..dropping import drop_connection
from .scene import NOTES, SETTINGS, note

app = Celery("surroundings")
app.conf.update(SETTINGS)
logger = logging.getLogger("warehouse")


@signals.setup_logging.connect
def configure_logging(**kwargs):
    handler = {"class": "logging.FileHandler", "filename": NOTES / "logged"}
    root = {"level": "INFO", "handlers": ["file"]}
    # This disables the existing loggers.
    logging.config.dictConfig({"version": 1, "handlers": {"file": handler}, "root": root})


def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")


def fail_a_query():
    from django.contrib.auth.models import Group

    with suppress(IntegrityError):
        Group.objects.create(name=None)


def committed(action):
    with transaction.atomic():
        return action()


def rolled_back(action):
    with transaction.atomic():
        value = action()
        transaction.set_rollback(True)
    return value


def on_commit(action):
    values = []
    with transaction.atomic():
        transaction.on_commit(lambda: values.append(action()))
    return values[0]


def closed(action):
    query()
    close_old_connections()
    try:
        return action()
    finally:
        close_old_connections()


def dropped_before_use(action):
    drop_connection()
    query()
    return action()


def dropped_after_use(action):
    query()
    drop_connection()
    return action()


def broken(action):
    with transaction.atomic():
        fail_a_query()
        return action()


def left_open(action):
    transaction.set_autocommit(False)
    fail_a_query()
    return action()


AROUND = {
    function.__name__: function
    for function in (
        *(committed, rolled_back, on_commit, closed),
        *(dropped_before_use, dropped_after_use, broken, left_open),
    )
}


class Atomic(Task):
    def __call__(self, *args, **kwargs):
        with transaction.atomic():
            return super().__call__(*args, **kwargs)


def act(task, action):
    match action:
        case "retry" if not task.request.retries:
            raise task.retry(countdown=0)
        case "return retry" if not task.request.retries:
            return task.retry(countdown=0, throw=False)
        case "raise" | "autoretry" if not task.request.retries:
            raise KeyError if action == "raise" else ValueError
        case "replace":
            return task.replace(echo.s(1) | echo.s())
        case "replace with group":
            return task.replace(group(echo.s(1), echo.s(1)))
        case "call":
            record.delay(task.request.id)
        case "add":
            task.add_to_chord(record.si(task.request.id))
    return task.request.retries


def run(self, around, action):
    value = AROUND.get(around, lambda call: call())(partial(act, self, action))
    if isinstance(value, Exception):
        raise value
    return value


OPTIONS = {"bind": True, "autoretry_for": (ValueError,), "default_retry_delay": 0}
step = app.task(name="step", **OPTIONS)(run)
atomic_step = app.task(name="atomic_step", base=Atomic, **OPTIONS)(run)


@app.task(name="echo")
def echo(value):
    return value


@app.task(name="record")
def record(topic):
    note(topic, "ran")


@app.task(name="log")
def log():
    get_task_logger("shop").info("Shop: opened.")
    logging.getLogger("shop.orders").warning("Shop: no orders.")
    logger.warning("Warehouse: empty.")
