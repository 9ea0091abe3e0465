"""Writes unfinished work of each feature that has rows of its own, with the last release's API."""

from datetime import UTC, datetime, timedelta

from django_nobroker import (
    Batch,
    Job,
    Limit,
    Queue,
    Rate,
    Snooze,
    Unique,
    many,
    schedule,
    send,
    task,
)
from django_nobroker import transitions as operate
from django_nobroker.testing import run_due

# What has run in this process.
calls = []
is_writing = False


@task(queue_name="features")
def note(text):
    calls.append(text)
    return text


@task(queue_name="features", limit=Limit(1, key="erp:{token}"), rate=Rate(1, per=3600))
def limited(text, token):
    calls.append(text)


@task(queue_name="features", unique=Unique(debounce=3600))
def debounced(text):
    calls.append(text)


@task(queue_name="features")
def held():
    calls.append("held")


@task(queue_name="items")
@many(10, wait=60)
def index(items):
    if is_writing:
        raise ConnectionError
    calls.append(items)


@task(queue_name="features", takes_context=True)
def collect(context):
    return [parent.result for parent in context.job.dependencies()]


@task(queue_name="features", takes_context=True)
def resumable(context):
    job = context.job
    paid = job.step("pay", note.call, "paid")
    with job.each(range(6), chunk_size=2, name="rows") as rows:
        rows.state = {"sum": 0}
        for row in rows:
            if is_writing and row == 4:
                raise Snooze(3600)
            rows.state["sum"] += row
            calls.append(row)
    return [paid, rows.state, job.receive("approval")]


def write():
    global is_writing
    is_writing = True
    for text in ("first", "second"):
        limited.enqueue(text, token="sk_live_0123456789")
        debounced.enqueue("debounced")
    with Batch(name="Invoices", subject="invoices") as batch:
        now = note.using(batch=batch).enqueue("now")
        later = note.using(batch=batch, queue_name="later").enqueue("later")
    collect.using(after=[now, later]).enqueue()
    note.using(after=batch).enqueue("after the batch")
    note.using(after_ended=later).enqueue("clean-up")
    result = resumable.enqueue()
    held.enqueue()
    operate.pause_task("default", held)
    schedule("nightly", note, args=["nightly"], every=365 * 24 * 3600, jitter=600, subject="site")
    statements = Queue("statements")
    for order in ("order:1", "order:2"):
        merged = statements.enqueue(order, subject=order, unique=Unique("statement"))
    statements.enqueue("mail", after=merged)
    Queue("charges").enqueue("withdrawn", subject="order:3", max_attempts=1)
    Queue("charges").nack(Queue("charges").lease_one())
    Job.objects.about("order:3").cancel()
    note.using(queue_name="resting").enqueue("rested")
    Queue("resting").pause(7200)
    parent = Queue("parents").enqueue("cancelled while it runs")
    note.using(queue_name="clean-ups", after_ended=parent).enqueue("after the cancelled")
    Queue("parents").lease(visibility_timeout=7200)
    Job.objects.filter(pk=parent.pk).cancel()
    index.enqueue_many([(["first"], {}), (["second"], {})])
    run_due("items")
    Job.objects.filter(queue="items").reschedule(datetime.now(UTC) + timedelta(days=30))
    run_due("features")
    send(result, "approval", "approved")
