"""What is in the database before a case begins. Each function fills a `Scene`."""

import csv
import json
import random

from django.db import transaction

from django_nobroker import Batch, Limit, Queue, schedule

from . import tasks
from .interfaces import burst, command

WEBHOOKS = Queue("webhooks")
NAMES = ("ann", "bo", "carmen", "dmitri", "eun-ji", "farid", "grace.okafor", "hiro")
WORDS = ("please", "leave", "it", "at", "the", "door,", "gift", "für", "Zoë", '"fragile"', "東京")


class Scene:
    """So many seeded orders. `jobs` and `batch` are what was enqueued for them."""

    def __init__(self, size, folder):
        chance = random.Random(size)
        self.size, self.folder, self.jobs, self.batch = size, folder, [], None
        self.orders = [
            {
                "reference": f"ORD-{number}",
                # A few customers place many of the orders.
                "customer": int(size * chance.random() ** 3),
                "email": f"{chance.choice(NAMES)}{number}@example.com",
                "total": round(chance.lognormvariate(4, 1), 2),
                "note": " ".join(chance.choices(WORDS, k=1 + int(chance.expovariate(1 / 15)))),
            }
            for number in chance.sample(range(10**6, 10**7), size)
        ]


def enqueue_each(scene, task=tasks.confirm, **options):
    """Enqueue a task for each order, with one call each."""
    scene.jobs = [task.using(**options).enqueue(**order) for order in scene.orders]


def enqueue_all(scene, task=tasks.confirm, **options):
    """Enqueue a task for each order, with one call in all."""
    scene.jobs = task.using(**options).enqueue_many([((), order) for order in scene.orders])


def empty(scene):
    """Leave the tables empty."""


def files(scene):
    """Write the orders to orders.csv and orders.jsonl."""
    with open(scene.folder / "orders.csv", "w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, scene.orders[0])
        writer.writeheader()
        writer.writerows(scene.orders)
    (scene.folder / "orders.jsonl").write_text("\n".join(map(json.dumps, scene.orders)))


def payloads(scene, **options):
    """Enqueue a payload job for each order."""
    scene.jobs = WEBHOOKS.enqueue_many(scene.orders, **options)


def after_running(enqueue, **options):
    """Return a function that enqueues jobs and runs them."""

    def fill(scene):
        enqueue(scene, **options)
        burst()

    return fill


done = after_running(enqueue_all)
delivered = after_running(payloads)
dead = after_running(payloads, max_attempts=1)
awaiting = after_running(enqueue_all, task=tasks.approve)


@transaction.atomic
def chain(scene):
    """Enqueue tasks that each wait for the one before."""
    last = []
    for order in scene.orders:
        last = [tasks.confirm.using(after=last).enqueue(**order)]


def batch(scene, task=tasks.confirm, enqueue=enqueue_all):
    """Enqueue a batch of the orders."""
    with Batch(name="Orders of the day") as scene.batch:
        enqueue(scene, task, batch=scene.batch)


def small_batches(scene):
    """Enqueue batches of up to four tasks and a callback."""
    for start in range(0, scene.size, 5):
        last, *members = scene.orders[start : start + 5]
        with Batch(name=last["reference"]) as scene.batch:
            tasks.confirm.using(batch=scene.batch).enqueue_many([((), one) for one in members])
            tasks.confirm.using(after=scene.batch).enqueue(**last)


def dead_parents(scene):
    """Leave a batch of dead payload jobs, and a task that waits for it."""
    with Batch() as scene.batch:
        payloads(scene, max_attempts=1, batch=scene.batch)
        tasks.confirm.using(after=scene.batch).enqueue(**scene.orders[0])
    burst()


def schedules(scene):
    """Create a schedule for each order."""
    for order in scene.orders:
        every = 3600 * (1 + order["customer"] % 24)
        schedule(order["reference"], tasks.confirm, kwargs=order, every=every)


def exported(scene):
    """Move payload jobs to jobs.ukue."""
    payloads(scene)
    command("ukue", "export", scene.folder / "jobs.ukue", "--queue=webhooks")


def queues(scene):
    """Give each order a queue of ten jobs."""
    for order in scene.orders:
        Queue(order["reference"]).enqueue_many([order] * 10)


def busy_day(scene):
    """Leave done, dead and limited tasks, and dead and scheduled payload jobs: a fifth each."""
    calls = [((), order) for order in scene.orders]
    scene.jobs = tasks.charge.enqueue_many(calls[0::5])
    WEBHOOKS.enqueue_many(scene.orders[1::5], max_attempts=1)
    tasks.confirm.enqueue_many(calls[2::5])
    burst()
    with Batch(name="Orders of the day") as scene.batch:
        limit = Limit(2, key="customer:{customer}")
        tasks.confirm.using(limit=limit, batch=scene.batch).enqueue_many(calls[3::5])
    WEBHOOKS.enqueue_many(scene.orders[4::5], delay=3600)
