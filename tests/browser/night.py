"""A shop at three in the morning: its queues, and what has failed in them since the evening.

The mail server closed its connections, the warehouse is down for maintenance, and a product has a
picture that is none. Always the same night, as long ago as it was.
"""

import math
import random
from collections import Counter
from datetime import timedelta

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.core.management.color import no_style
from django.db import connection
from django.utils import timezone

from django_nobroker import Batch, Limit, Queue, Rate, transitions
from django_nobroker.models import Attempt, Job, Minute, QueueControl, Schedule, WorkerProcess
from tests.gates.base import admit

from .troubles import TROUBLES, WORKERS, attempts_of, call, letters

HANDLERS = {
    "emails": "testproject.shop.jobs.send_mail",
    "thumbnails": "testproject.shop.jobs.make_thumbnail",
    "webhooks": "testproject.shop.jobs.announce_order",
}
NOBROKER = {"QUEUES": {queue: {"HANDLER": path} for queue, path in HANDLERS.items()}}
# Jobs a minute at noon, and the seconds that each waits and runs.
QUEUES = {
    "emails": (42, 0.03, 0.4),
    "newsletter": (9, 2.1, 1.2),
    "thumbnails": (17, 0.2, 0.9),
    "webhooks": (26, 0.04, 0.2),
}
# The number of the first job: the shop has been open for a while.
FIRST = 481_200
TASK = "shop.tasks.invoice"
# The main task of each queue.
TASKS = {
    "emails": "shop.tasks.send_mail",
    "newsletter": "shop.tasks.ask_for_review",
    "thumbnails": "shop.tasks.make_thumbnail",
    "webhooks": "shop.tasks.announce_order",
}


def fall():
    """Fill the tables with this night; return the newest dead letter of the mail server."""
    chance = random.Random(3)
    now = timezone.now()
    dead = [letter for trouble in TROUBLES for letter in letters(trouble, now, chance)]
    jobs = [*dead, *done(now, chance), *running(now), *waiting(now), *failing(now)]
    jobs += invoices(now, chance)
    jobs.sort(key=lambda job: job.created_at)
    for number, job in enumerate(jobs, FIRST):
        job.id = number
    Job.objects.bulk_create(jobs)
    Attempt.objects.bulk_create(attempt for letter in dead for attempt in attempts_of(letter))
    Minute.objects.bulk_create(minutes(now, chance, dead), batch_size=1000)
    start_workers(now)
    Schedule.objects.bulk_create(schedules(now))
    transitions.pause("default", "newsletter", by="ann")
    QueueControl.objects.update(paused_at=now - timedelta(minutes=168))
    return Job.objects.dead().filter(error_class="smtplib.SMTPServerDisconnected").first()


def import_customers(size=60):
    """Add an import that is under way, and two older batches; return it and its report."""
    with connection.cursor() as cursor:
        for statement in connection.ops.sequence_reset_sql(no_style(), [Job]):
            cursor.execute(statement)
    queue, now = Queue("imports"), timezone.now()
    with Batch(name="Resize product photos", subject="shop.catalogue:3") as photos:
        queue.enqueue_many(range(12), batch=photos)
    with Batch(name="Import suppliers", subject="shop.upload:41") as suppliers:
        queue.enqueue_many(range(9), batch=suppliers)
    with Batch(name="Import customers", subject="shop.upload:42") as batch:
        split = queue.enqueue({"upload": 42})
        rows = queue.enqueue_many(range(size), batch=batch)
        report = queue.enqueue({"upload": 42}, after=batch)
        cleanup = queue.enqueue({"upload": 42}, after_ended=batch)
        approval = queue.enqueue({"upload": 42}, after=[report, split])
    tasks = {"check_file": [split], "enrich_row": rows, "mail_report": [report]}
    for name, jobs in (tasks | {"delete_file": [cleanup], "await_approval": [approval]}).items():
        queue.jobs.filter(pk__range=(jobs[0].pk, jobs[-1].pk)).update(task=f"shop.tasks.{name}")
    done = {"state": "done", "finished_at": now}
    photos.jobs.update(**done)
    suppliers.cancel()
    queue.jobs.filter(pk__range=(split.pk, rows[size * 2 // 3].pk)).update(**done)
    queue.jobs.filter(pk=rows[7].pk).update(state="dead", error_class="builtins.ValueError")
    admit()
    return batch, report


def sync_shops():
    """Add jobs that wait for a limit, and for a rate that is paused."""
    queue = Queue("webhooks")
    queue.enqueue({"shop": 9}, rate=Rate(100, per=60, key="erp"), subject="shop.order:90512")
    transitions.pause_key("default", "rate:erp", None, by="ann")
    queue.enqueue_many([{"shop": 7}] * 3, limit=Limit(2, key="shop:7"))
    admit()


def schedules(now):
    """Yield periodic jobs: one is paused, and one has skipped slots."""
    given = {"queue": "reports", "payload_text": '{"all": true}'}
    minute = timedelta(minutes=1)
    yield Schedule(name="nightly-report", cron="0 7 * * 1-5", next_at=now + 200 * minute, **given)
    yield Schedule(
        name="sync-stock",
        every=300,
        next_at=now + 2 * minute,
        last_at=now - 3 * minute,
        skipped=4,
        skipped_at=now - 8 * minute,
        **given,
    )
    yield Schedule(name="tidy", every=3600, paused_at=now - 40 * minute, paused_by="ann", **given)


def waiting(now):
    """Yield what is due, and what is delayed."""
    for queue, count, delay in (
        ("newsletter", 120, -9),
        ("webhooks", 14, -2),
        ("webhooks", 31, 45),
        ("emails", 8, 600),
    ):
        for number in range(count):
            due = now + timedelta(seconds=delay * (number + 1))
            yield Job(
                queue=queue,
                **call(TASKS[queue], order=90_500 + number),
                subject=f"shop.order:{90_500 + number}",
                available_at=due,
                created_at=min(due, now - timedelta(seconds=5)),
            )


def failing(now):
    """Yield what waits for another attempt, because others are still down."""
    for queue, count, error, message in (
        ("emails", 40, "builtins.ConnectionRefusedError", "mail.shop.example:587 refused"),
        ("webhooks", 7, "shop.tasks.WebhookFailed", "The warehouse answered 503."),
    ):
        for number in range(count):
            created = now - timedelta(seconds=20 * number + 30)
            yield Job(
                queue=queue,
                **call(TASKS[queue], order=90_600 + number),
                subject=f"shop.order:{90_600 + number}",
                attempts=5,
                max_attempts=20,
                error_class=error,
                last_error=f"{error.rpartition('.')[2]}: {message}",
                created_at=created,
                started_at=created,
                available_at=now + timedelta(seconds=15 * number + 20),
            )


def running(now):
    """Yield what the workers do just now."""
    begun = now - timedelta(seconds=1)
    for number, queue in enumerate(("emails", "webhooks", "webhooks", "emails", "webhooks")):
        yield Job(
            queue=queue,
            **call(TASKS[queue], order=90_700 + number),
            state="leased",
            attempts=1,
            fence=1,
            leased_by=WORKERS[number % 2],
            leased_at=begun,
            started_at=begun,
            lease_expires_at=begun + timedelta(seconds=30),
            created_at=begun,
        )


def invoices(now, chance):
    """Yield jobs of a task. The newest ones are in different states."""
    later = now + timedelta(minutes=5)
    error = {"error_class": "builtins.TimeoutError", "last_error": "TimeoutError: no response"}
    unfinished = [
        {"attempts": 0, "available_at": later},
        {"state": "leased", "lease_expires_at": later, "progress": 0.6},
        {"available_at": later, **error},
    ]
    for number in range(60):
        end = now - timedelta(seconds=30 * max(0, number - 3))
        start = end - timedelta(seconds=chance.lognormvariate(0, 0.6))
        ended = {"state": "done", "leased_at": start, "finished_at": end}
        yield Job(
            queue="emails",
            **call(TASK, order=900 - number),
            created_at=end,
            **{"attempts": 1 + (number % 9 == 8)} | (unfinished[number] if number < 3 else ended),
        )


def done(now, chance):
    """Yield the last of what went well."""
    for number in range(600):
        ended = now - timedelta(minutes=90 * chance.random(), seconds=2)
        begun = ended - timedelta(seconds=0.5)
        queue = chance.choice(tuple(HANDLERS))
        yield Job(
            queue=queue,
            **call(TASKS[queue], order=89_000 + number),
            subject=f"shop.order:{89_000 + number}",
            state="done",
            attempts=1,
            fence=2,
            created_at=begun,
            available_at=begun,
            started_at=begun,
            finished_at=ended,
        )


def minutes(now, chance, dead):
    """Yield what the queues did in each minute of the last day: much at noon, little by night."""
    this_minute = now.replace(second=0, microsecond=0)
    died = Counter((job.queue, job.finished_at.replace(second=0, microsecond=0)) for job in dead)
    for queue, (noon, wait, run) in QUEUES.items():
        for ago in range(1, 24 * 60):
            minute = this_minute - timedelta(minutes=ago)
            # It is three o'clock now, whatever the clock says.
            by_day = 0.55 - 0.45 * math.cos(math.tau * (180 - ago - 120) / 1440)
            ended = round(noon * by_day * chance.uniform(0.8, 1.2))
            failed = 5 * died[queue, minute] + (chance.random() < 0.05)
            yield Minute(
                queue=queue,
                minute=minute,
                done=ended,
                failed=failed,
                dead=died[queue, minute],
                wait_seconds=(ended + failed) * wait * chance.uniform(0.7, 1.5),
                run_seconds=(ended + failed) * run * chance.uniform(0.8, 1.2),
            )


def start_workers(now):
    """Write two workers that have been up since the evening."""
    for number, name in enumerate(WORKERS):
        WorkerProcess.objects.create(
            identity=name,
            name=name,
            host=f"{name}.shop.example",
            pid=2211 + number,
            queues="*",
            concurrency=8,
            running=3 - number,
            versions="django-nobroker 0.1.0, Django 6.1, Python 3.13",
            started_at=now - timedelta(hours=9, minutes=12),
            heartbeat_at=now - timedelta(seconds=2),
        )


def note_actions(user, now):
    """Write what a colleague did in the evening."""
    jobs = ContentType.objects.get_for_model(Job)
    queues = ContentType.objects.get_for_model(QueueControl)
    retried = [
        (f"{number}", f"job {number} in queue webhooks") for number in range(FIRST - 90, FIRST - 64)
    ]
    deeds = [
        *(
            (30, jobs, *job, "Retry. Before: Dead. After: ready, attempts reset.")
            for job in retried
        ),
        (12, jobs, *retried[3], "Payload edited and job retried. Changed: kwargs.width."),
        (0, queues, "newsletter", "queue newsletter", "Paused."),
    ]
    LogEntry.objects.bulk_create(
        LogEntry(
            user=user,
            action_time=now - timedelta(minutes=168 + ago),
            content_type=kind,
            object_id=pk,
            object_repr=name,
            action_flag=CHANGE,
            change_message=message,
        )
        for ago, kind, pk, name, message in deeds
    )
