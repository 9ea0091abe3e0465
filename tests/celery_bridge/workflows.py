"""The application of the chaos test. Every other workflow does its work inside atomic()."""

import time
from contextlib import nullcontext
from itertools import cycle

from celery import Celery, chord, group
from django.db import Error, connection, transaction

from .project import record

app = Celery(set_as_current=False)
app.conf.update(broker_url="nobroker://", result_backend="django-db")
# The number of tasks in a workflow, without retries, replacements and Celery's own.
TASKS = 9


def queue_of(number):
    return "atomic" if number % 2 else "celery"


@app.task(bind=True, autoretry_for=(Error,), max_retries=None, default_retry_delay=0)
def step(self, value, number, action=None):
    """Return `value` + 1, where a list counts as its sum."""
    value = sum(value) if isinstance(value, list) else value
    with transaction.atomic() if queue_of(number) == "atomic" else nullcontext():
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        time.sleep(0.01)
        if action == "retry" and not self.request.retries:
            raise self.retry()
        if action == "replace":
            return self.replace(next_step(number).clone([value]))
        if action == "split":
            return self.replace(group(next_step(number).clone([n]) for n in (value, -1)))
    return value + 1


@app.task
def finish(value, number):
    record(f"{number} {value}")


def next_step(number, action=None):
    return step.s(number, action).set(queue=queue_of(number))


def start(count):
    """Publish workflows that each finish with the value 7."""
    app.set_current()
    orders = cycle([("retry", "replace"), ("replace", "retry"), ("retry", "retry")])
    for number, (first, second) in zip(range(count), orders, strict=False):
        parts = [next_step(number, second), next_step(number, "split") | next_step(number)]
        work = next_step(number, first).clone([0]) | chord(parts, next_step(number))
        (work | next_step(number) | finish.s(number)).delay()
