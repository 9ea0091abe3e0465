"""Each feature, and each way to use it. All functions take the case's `Scene`, called `s`."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import NamedTuple

from django_nobroker import Job, Limit, Queue, Rate, Unique, send, transitions, unschedule
from django_nobroker.models import KeyControl, QueueControl, Schedule
from django_nobroker.testing import run_due

from . import scenes, tasks
from .interfaces import act, burst, command, delete, get, page, post, press
from .scenes import WEBHOOKS, enqueue_all, enqueue_each

PYTHON, COMMAND, ADMIN, HTTP = "Python", "command", "admin", "HTTP"
CONFIRM = tasks.confirm.module_path
OPTIONS = {
    "job_id": "confirm-{reference}",
    "unique": Unique("customer:{customer}"),
    "limit": Limit(2, key="customer:{customer}"),
    "rate": Rate(100_000, per=60, key="erp"),
    "ordered": "customer:{customer}",
}


class Feature(NamedTuple):
    """Work that several interfaces can do."""

    name: str
    fill: Callable
    # Takes the scene and the output of the work, and returns whether the work was done.
    check: Callable
    ways: dict[str, Callable]
    # The usual size is `--size` divided by this.
    divisor: int = 1
    # If so, the tables needn't be restored for the next case.
    only_reads: bool = False


# For work that takes a call, a request or a transaction for each item.
Singly = partial(Feature, divisor=10)


def reading(name, text, ways, fill=scenes.busy_day, divisor=1):
    """Return a feature whose output must have this text, filled in from the first order."""

    def check(s, output):
        return text.format(**s.orders[0]) in str(output)

    return Feature(name, fill, check, ways, divisor, only_reads=True)


def each_order(call):
    """Return work that makes a call for each order."""
    return lambda s: [call(order) for order in s.orders]


def each_job(call):
    """Return work that makes a call for each job."""
    return lambda s: [call(job) for job in s.jobs]


def all_are(*states, **lookups):
    """Return a check that each order has a job in one of these states."""
    return lambda s, _: Job.objects.filter(state__in=states, **lookups).count() == s.size


def all_due(s, output):
    """Check that each order's job can start now."""
    return Job.objects.due().count() == s.size


def none_left(s, output):
    """Check that the jobs were deleted."""
    return len(s.jobs) == s.size and not Job.objects.exists()


def names_all(s, output):
    """Check that the output names each order."""
    text = str(output)
    return all(order["reference"] in text for order in s.orders)


def counted_all(s, output):
    """Check that the only job has returned the number of orders."""
    return Job.objects.get().result == str(s.size)


def exported_all(s, output):
    """Check that the jobs have moved to the ukue file."""
    with closing(sqlite3.connect(s.folder / "jobs.ukue")) as file:
        [[count]] = file.execute("SELECT COUNT(*) FROM ukue_jobs")
    return count == s.size and none_left(s, output)


def from_files(*options):
    """Return the ways to enqueue from a file."""
    return {
        "command, CSV": lambda s: command("enqueue", "--file", s.folder / "orders.csv", *options),
        "command, JSON Lines": lambda s: command(
            "enqueue", "--file", s.folder / "orders.jsonl", *options
        ),
    }


def claim_and(verb, **body):
    """Claim a job over HTTP, and report its outcome."""
    job = post("claim", queue="webhooks")
    post(f"jobs/{job['id']}/{verb}", token=job["token"], **body)


def on_all(action, **fields):
    """Return work that applies an action of the admin to all jobs."""
    return lambda s: act("job/", action, s.jobs[0], **fields)


def on_batch(verb):
    """Return the ways to retry or cancel a batch."""
    return {
        PYTHON: lambda s: getattr(s.batch, verb)(),
        COMMAND: lambda s: command(verb, "--batch", s.batch.id, "--yes"),
        ADMIN: lambda s: press(f"batchrecord/{s.batch.id}/do/{verb}/"),
    }


def run(*words):
    """Return work that is one command."""
    return lambda s: command(*words)


def open_page(path):
    """Return work that opens one page of the admin."""
    return lambda s: page(path)


READY, DONE, CANCELLED = all_are("ready"), all_are("done"), all_are("cancelled")
WORKERS = {"run_due()": lambda s: run_due(), "burst worker": lambda s: burst()}

ENQUEUEING = [
    Singly("enqueue a payload", scenes.empty, READY, {
        PYTHON: each_order(WEBHOOKS.enqueue),
        COMMAND: each_order(lambda order: command("enqueue", json.dumps(order), "-q", "webhooks")),
        HTTP: each_order(lambda order: post("jobs", queue="webhooks", payload=order)),
    }),
    Singly("enqueue a task", scenes.empty, READY, {
        PYTHON: enqueue_each,
        COMMAND: each_order(
            lambda order: command("enqueue", "--task", CONFIRM, "--kwargs", json.dumps(order))
        ),
        **{f"Python, {name}": partial(enqueue_each, **{name: OPTIONS[name]}) for name in OPTIONS},
        "Python, after": scenes.chain,
        "Python, batch": partial(scenes.batch, enqueue=enqueue_each),
    }),
    Feature("enqueue many payloads", scenes.files, READY, {
        PYTHON: scenes.payloads,
        **from_files("--queue=webhooks"),
    }),
    Feature("enqueue many tasks", scenes.files, READY, {
        PYTHON: enqueue_all,
        **from_files("--task", CONFIRM),
        **{f"Python, {name}": partial(enqueue_all, **{name: OPTIONS[name]}) for name in OPTIONS},
        "Python, batch": scenes.batch,
    }),
    Singly("schedule", scenes.empty, lambda s, _: Schedule.objects.count() == s.size, {
        PYTHON: scenes.schedules,
    }),
    Singly("unschedule", scenes.schedules, lambda s, found: found == [True] * s.size, {
        PYTHON: each_order(lambda order: unschedule(order["reference"])),
    }),
    Feature("ukue export", scenes.payloads, exported_all, {
        COMMAND: lambda s: command("ukue", "export", s.folder / "jobs.ukue", "--queue=webhooks"),
    }),
    Feature("ukue import", scenes.exported, READY, {
        COMMAND: lambda s: command("ukue", "import", s.folder / "jobs.ukue"),
    }),
]  # fmt: skip

RUNNING = [
    Singly("lease and ack", scenes.payloads, DONE, {
        PYTHON: each_job(lambda _: WEBHOOKS.ack(WEBHOOKS.lease_one())),
        HTTP: each_job(lambda _: claim_and("ack")),
    }),
    Singly("lease and nack", scenes.payloads, all_are("ready", attempts=1), {
        PYTHON: each_job(lambda _: WEBHOOKS.nack(WEBHOOKS.lease_one(), error="503", delay=600)),
        HTTP: each_job(lambda _: claim_and("fail", error="503", retry_in=600)),
    }),
    Singly("run payloads", scenes.payloads, DONE, WORKERS),
    Singly("run tasks", enqueue_all, DONE, WORKERS),
    Singly("run failing tasks", partial(enqueue_all, task=tasks.charge), all_are("dead"), WORKERS),
    *(
        Singly(f"run tasks, {name}", partial(enqueue_all, **{name: OPTIONS[name]}), check, WORKERS)
        for name, check in (
            ("unique", all_are("done", "cancelled")),
            ("limit", DONE),
            ("rate", DONE),
            ("ordered", DONE),
        )
    ),
    Singly("run a chain", scenes.chain, DONE, WORKERS),
    Singly("run small batches", scenes.small_batches, DONE, WORKERS),
    Singly("steps", lambda s: tasks.save.enqueue("step", s.orders), counted_all, WORKERS),
    Singly("remember", lambda s: tasks.save.enqueue("remember", s.orders), counted_all, WORKERS),
    Feature("loops", lambda s: tasks.loop.enqueue(s.orders), counted_all, WORKERS),
    Singly("send a message", scenes.awaiting, all_due, {
        PYTHON: each_job(lambda job: send(job, "approval", True)),
        "Python, queryset": lambda s: send(Job.objects.all(), "approval", True),
        COMMAND: each_job(lambda job: command("send", job.id, "approval", "true")),
        ADMIN: each_job(lambda job: press(f"job/{job.id}/send/", name="approval", value="true")),
    }),
]  # fmt: skip

MANAGING = [
    Singly("retry a job", scenes.dead, READY, {
        PYTHON: each_job(WEBHOOKS.requeue_dead),
        COMMAND: each_job(lambda job: command("retry", job.id, "--yes")),
        HTTP: each_job(lambda job: post(f"jobs/{job.id}/retry")),
    }),
    Singly("cancel a job", scenes.payloads, CANCELLED, {
        PYTHON: each_job(WEBHOOKS.cancel),
        COMMAND: each_job(lambda job: command("cancel", job.id, "--yes")),
    }),
    Singly("delete a job", scenes.dead, none_left, {
        PYTHON: each_job(lambda job: Job.objects.filter(pk=job.id).delete()),
        COMMAND: each_job(lambda job: command("dlq", "--discard", job.id, "--yes")),
        HTTP: each_job(lambda job: delete(f"jobs/{job.id}")),
    }),
    Feature("retry many", scenes.dead, READY, {
        PYTHON: lambda s: WEBHOOKS.jobs.retry(),
        COMMAND: run("dlq", "--requeue", "--queue=webhooks", "--yes"),
        ADMIN: on_all("retry"),
        HTTP: lambda s: post("retry", queue="webhooks"),
    }),
    Feature("cancel many", scenes.payloads, CANCELLED, {
        PYTHON: lambda s: WEBHOOKS.jobs.cancel(),
        COMMAND: run("cancel", "--queue=webhooks", "--yes"),
        ADMIN: on_all("cancel"),
    }),
    Feature("rerun many", scenes.done, READY, {
        PYTHON: lambda s: Job.objects.all().rerun(),
        COMMAND: run("retry", "--again", "--task", CONFIRM, "--yes"),
        ADMIN: on_all("rerun"),
    }),
    Feature("run many now", partial(scenes.payloads, delay=3600), all_due, {
        PYTHON: lambda s: WEBHOOKS.jobs.run_now(),
        COMMAND: run("retry", "--state=scheduled", "--queue=webhooks", "--yes"),
        ADMIN: on_all("run_now"),
    }),
    Feature("change priorities", scenes.payloads, all_are("ready", priority=5), {
        PYTHON: lambda s: transitions.edit(WEBHOOKS.jobs, priority=5),
        ADMIN: on_all("priority", priority=5),
    }),
    Feature("skip many", scenes.dead_parents, CANCELLED, {
        PYTHON: lambda s: WEBHOOKS.jobs.skip(),
        COMMAND: run("skip", "--queue=webhooks", "--yes"),
        ADMIN: on_all("skip"),
    }),
    Feature("delete many", scenes.dead, none_left, {
        PYTHON: lambda s: WEBHOOKS.jobs.dead().delete(),
        COMMAND: run("dlq", "--discard", "--queue=webhooks", "--yes"),
        ADMIN: on_all("discard"),
        HTTP: lambda s: post("purge", queue="webhooks", state="dead"),
    }),
    Feature("purge", scenes.payloads, none_left, {
        PYTHON: lambda s: WEBHOOKS.purge(),
        COMMAND: run("purge", "webhooks", "--yes"),
    }),
    Feature("compact", scenes.delivered, none_left, {
        PYTHON: lambda s: WEBHOOKS.compact(),
        COMMAND: run("compact", "--yes"),
    }),
    Feature(
        "retry a batch",
        scenes.after_running(scenes.batch, task=tasks.charge),
        READY,
        on_batch("retry"),
    ),
    Feature("cancel a batch", scenes.batch, CANCELLED, on_batch("cancel")),
    Feature("pause a queue", scenes.payloads, lambda s, _: QueueControl.objects.exists(), {
        PYTHON: lambda s: WEBHOOKS.pause(),
        COMMAND: run("pause", "webhooks"),
        ADMIN: lambda s: press("queuecontrol/webhooks/pause/"),
    }),
    Feature("pause a task", enqueue_all, lambda s, _: not Queue().lease(), {
        PYTHON: lambda s: transitions.pause_task("default", CONFIRM),
        COMMAND: run("pause", "--task", CONFIRM),
        ADMIN: lambda s: press(f"job/tasks/{CONFIRM}/", action="pause"),
    }),
    Feature("throttle a task", enqueue_all, lambda s, _: KeyControl.objects.get().override == 2, {
        PYTHON: lambda s: transitions.throttle_task("default", CONFIRM, 2),
        COMMAND: run("throttle", "--task", CONFIRM, 2),
        ADMIN: lambda s: press(f"job/tasks/{CONFIRM}/", action="throttle", count=2),
    }),
]  # fmt: skip

READING = [
    Singly("read a result", scenes.done, names_all, only_reads=True, ways={
        PYTHON: each_job(lambda job: tasks.confirm.get_result(job.id).return_value),
        COMMAND: each_job(lambda job: command("show", job.id)),
        ADMIN: each_job(lambda job: page(f"job/{job.id}/change/")),
    }),
    Singly("read a job", scenes.dead, names_all, only_reads=True, ways={
        PYTHON: each_job(lambda job: WEBHOOKS.get(job).payload),
        HTTP: each_job(lambda job: get(f"/api/v1/jobs/{job.id}")),
    }),
    Feature("export dead letters", scenes.dead, names_all, only_reads=True, ways={
        PYTHON: lambda s: [job.payload for job in WEBHOOKS.dlq()],
        COMMAND: lambda s: command("dlq", "--json", "--limit", s.size),
        "admin, JSON": on_all("export"),
        "admin, CSV": on_all("export_csv"),
        HTTP: lambda s: [
            get(f"/api/v1/jobs?limit=1000&after={job.id - 1}") for job in s.jobs[::1000]
        ],
    }),
    reading("list 50 jobs", "ORD-", {
        PYTHON: lambda s: [job.payload for job in WEBHOOKS.list_jobs(limit=50)],
        COMMAND: run("list"),
        ADMIN: open_page("job/"),
        HTTP: lambda s: get("/api/v1/jobs?limit=50"),
    }),
    reading("list 50 dead letters", "ORD-", {COMMAND: run("dlq"), ADMIN: open_page("deadletter/")}),
    reading("search jobs", "{reference}", {
        COMMAND: lambda s: command("list", "--json", "--search", s.orders[0]["email"]),
        ADMIN: lambda s: page(f"job/?q={s.orders[0]['email']}"),
    }),
    reading("search dead letters", "{reference}", {
        COMMAND: lambda s: command("dlq", "--json", "--search", s.orders[0]["email"]),
        ADMIN: lambda s: page(f"deadletter/?q={s.orders[0]['email']}"),
    }),
    reading("group dead letters", "charge", {
        COMMAND: run("dlq", "--by-error"),
        ADMIN: open_page("deadletter/groups/"),
    }),
    reading("stats", "webhooks", {
        PYTHON: lambda s: WEBHOOKS.stats().total and WEBHOOKS.name,
        COMMAND: run("stats"),
        ADMIN: open_page("queuecontrol/"),
        HTTP: lambda s: get("/api/v1/stats"),
    }),
    reading("list keys", "customer:", {COMMAND: run("keys"), ADMIN: open_page("job/gates/")}),
    reading("show a batch", "Orders of the day", {
        PYTHON: lambda s: s.batch.progress().pending and s.batch.name,
        ADMIN: lambda s: page(f"batchrecord/{s.batch.id}/change/"),
    }),
    reading("list tasks", "charge", {ADMIN: open_page("job/tasks/")}),
    reading("list events", "charge", {COMMAND: run("inspect", "--limit=1000000")}),
    reading("health", '"ok": true', {
        COMMAND: run("health", "--json"),
        HTTP: lambda s: get("/nobroker/health"),
    }),
    reading("overview", "webhooks", {ADMIN: open_page("job/overview/")}),
    reading("metrics", 'queue="webhooks"', {HTTP: lambda s: get("/nobroker/metrics")}),
    reading("monitor many queues", "ORD-", fill=scenes.queues, divisor=10, ways={
        "command, stats": run("stats"),
        "admin, queues": open_page("queuecontrol/"),
        "admin, overview": open_page("job/overview/"),
        "HTTP, metrics": lambda s: get("/nobroker/metrics"),
    }),
    reading("list batches", "ORD-", fill=scenes.small_batches, divisor=10, ways={
        COMMAND: run("batches"),
        ADMIN: open_page("batchrecord/"),
    }),
    reading("list schedules", "ORD-", fill=scenes.schedules, divisor=10, ways={
        COMMAND: run("schedules"),
        ADMIN: open_page("schedule/"),
    }),
]  # fmt: skip

FEATURES = [*ENQUEUEING, *RUNNING, *MANAGING, *READING]
