"""The tasks with @many of both chaos tests. A worker of an earlier release can't import them.

A function doesn't get its jobs, so each item is given the ID of its job before that is committed.
"""

import json
import time
from types import SimpleNamespace

from django.db import transaction

from django_nobroker import Job, many, task
from django_nobroker.models import Attempt

from . import chaos_jobs, gated, scene

# An outage fails a call, its probe, and the probe of the next attempt.
FAILURES_IN_OUTAGE = 3


def each(items, run):
    """Yield each item with its job's ID as the result, or with its error."""
    if len({item["tenant"] for item in items}) > 1:
        for item in items:
            scene.mark("mixed", str(item["id"]))
    if any(item.get("is_poison") for item in items):
        raise chaos_jobs.Meant("always")
    for name in {item["outage"] for item in items if "outage" in item}:
        scene.mark(name)
        if len(scene.path(name).read_text().split()) <= FAILURES_IN_OUTAGE:
            raise chaos_jobs.Meant("outage")
    time.sleep(0.05)
    for item in reversed(items):
        try:
            run(SimpleNamespace(id=item["id"]), 0.0, item.get("fails", ""))
            yield item, item["id"]
        except chaos_jobs.Meant as error:
            yield item, error


@task
@many(20)
def plain(items):
    return each(items, chaos_jobs.run)


@task(atomic=True)
@many(20)
def atomic(items):
    return each(items, chaos_jobs.run_atomic)


def each_gated(items):
    jobs = Job.objects.in_bulk([item["id"] for item in items])
    for item in items:
        is_ok = gated.attempt(item["id"], jobs[item["id"]].leased_at.timestamp(), "current")
        if time.time() % 3 < 0.6:
            raise ConnectionError("outage")
        yield item, item["id"] if is_ok else ValueError("bad luck")


@task(queue_name="work")
@many(5)
def gated_plain(items):
    return each_gated(items)


@task(queue_name="work", atomic=True)
@many(5)
def gated_atomic(items):
    return each_gated(items)


@transaction.atomic
def enqueue(chosen, items):
    """Enqueue a job for each item; return their IDs."""
    ids = [int(result.id) for result in chosen.enqueue_many(([item], {}) for item in items)]
    for pk, item in zip(ids, items, strict=True):
        columns = {"payload_text": json.dumps({"kwargs": {"items": item | {"id": pk}}})}
        if "tenant" in item:
            columns["metadata_text"] = json.dumps({"tenant": item["tenant"]})
        if "outage" in item:
            # Enough for the outage and for kills.
            columns["max_attempts"] = 50
        Job.objects.filter(pk=pk).update(**columns)
    return ids


def enqueue_some(rng):
    """Enqueue the items of two tenants, perhaps with a bad one, and perhaps during an outage."""
    chosen, queue = rng.choice([(plain, "tasks"), (atomic, "atomic")])
    items = [{"tenant": rng.randrange(2)} for _ in range(rng.choice((3, 30)))]
    if rng.random() < 0.3:
        items[-1] |= rng.choice([{"fails": "always"}, {"is_poison": True}])
    elif rng.random() < 0.5:
        outage = {"outage": f"outage-{rng.getrandbits(64)}"}
        items = [item | outage for item in items]
    return enqueue(chosen.using(queue_name=queue), items)


def probes_in_outages():
    """Return how many calls of one item an outage has failed."""
    return Attempt.objects.filter(message__endswith=": outage").count()


def with_wrong_results():
    """Return the jobs that are done with another's result."""
    done = Job.objects.filter(state="done", task__startswith=__name__)
    return {job.id for job in done if job.result != str(job.id)}
