"""The public objects that a project may keep in a cache, a session or a Celery task's arguments.

Each release runs this module, so it uses only what the oldest one in WITH_PICKLES has.
"""

import pickle
from pathlib import Path

import django

import django_nobroker as nobroker
from django_nobroker import BackoffPolicy, Batch, Job, Limit, Queue, Rate, Unique, task
from django_nobroker.exceptions import JobTimeout, MessageTimeout

FILE = "objects.pickle"
# Older task frameworks can't pickle a task.
HAS_TASKS = django.VERSION >= (6, 1)
ERRORS = (
    "BatchNotFound",
    "JobNotFound",
    "LeaseLost",
    "NobrokerError",
    "QueueError",
    "Reject",
    "SerializationError",
)


@task(max_attempts=4, limit=Limit(2, key="erp"))
def invoice(order):
    return order


def samples():
    """Return an object of each kind, by name. Creates their rows."""
    queue = Queue("cached", max_attempts=3, backoff=BackoffPolicy(base=5))
    job = queue.enqueue({"order": 7})
    with Batch(name="Invoices") as batch:
        result = invoice.using(batch=batch).enqueue(7)
    Queue("leased").enqueue(None)
    objects = {
        "BackoffPolicy": BackoffPolicy(base=5),
        "Batch": batch,
        "batch's progress": batch.progress(),
        "CompactionResult": nobroker.CompactionResult(1, 20, 10),
        "Job": job,
        "JobTimeout": JobTimeout("why"),
        "leased job": Queue("leased").lease_one(),
        "query set": Job.objects.filter(pk=job.pk),
        "Limit": Limit(2, key="erp"),
        "MessageTimeout": MessageTimeout("why"),
        "Queue": queue,
        "queue's options": queue.options,
        "QueueStats": queue.stats(),
        "Rate": Rate(10, per=60),
        "Retry": nobroker.Retry(delay=5),
        "Unique": Unique(key="order", debounce=5),
        "WorkerStats": nobroker.Worker("empty", print, idle_timeout=0).run(inline=True),
        **{name: getattr(nobroker, name)("why") for name in ERRORS},
    }
    if HAS_TASKS:
        objects["task"] = invoice
        objects["task with options"] = invoice.using(priority=5, queue_name="billing", after=batch)
        objects["task's result"] = result
    return objects


def dump():
    """Write a pickle of each sample to FILE."""
    pickles = {name: pickle.dumps(sample) for name, sample in samples().items()}
    Path(FILE).write_bytes(pickle.dumps(pickles))
