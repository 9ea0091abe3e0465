"""A month of a large shop: for each job that waits and each that died, ten that are done.

One part of the month is made row by row, and the database copies it, moved on in time. The older a
job, the lower its number, as in a table that has grown.
"""

import json
import random
from datetime import timedelta
from itertools import chain, islice

from django.core.management.color import no_style
from django.db import connection
from django.utils import timezone

# A hundred parts make 1,000,000 done, 100,000 dead and 100,000 ready jobs.
PARTS = 100
PART = ["done"] * 10_000 + ["dead"] * 1_000 + ["ready"] * 1_000
MONTH = 30 * 86_400
QUEUES = ("emails", "webhooks", "thumbnails", "invoices", "search", "exports", "newsletter", "imap")
TASKS = 25
ERRORS = (
    ("builtins.TimeoutError", "The read operation timed out"),
    ("builtins.ConnectionRefusedError", "[Errno 111] Connection refused"),
    ("smtplib.SMTPServerDisconnected", "Connection unexpectedly closed"),
    ("django_nobroker.outcomes.Reject", "The customer has left."),
    ("builtins.KeyError", "'order'"),
    ("shop.models.Order.DoesNotExist", "Order matching query does not exist."),
    ("requests.exceptions.HTTPError", "503 Server Error: Service Unavailable for url"),
    ("builtins.ValueError", "could not convert string to float: 'n/a'"),
    ("PIL.UnidentifiedImageError", "cannot identify image file"),
    ("ssl.SSLCertVerificationError", "certificate has expired"),
)
FRAME = '  File "/srv/shop/module_{n}.py", line {n}, in step_{n}\n    return self.next_step()\n'
TRACEBACK = "".join(
    ["Traceback (most recent call last):\n", *(FRAME.format(n=n) for n in range(8))]
)
# Whole seconds later, in the SQL of each database.
LATER = {
    "postgresql": "{column} + INTERVAL '{seconds} seconds'",
    "mysql": "{column} + INTERVAL {seconds} SECOND",
    "sqlite": "STRFTIME('%Y-%m-%d %H:%M:%f', {column}, '+{seconds} seconds')",
}
# Stands in keys and subjects for the number of the part, so that none is there twice.
MARK = "-part-0-"


def write():
    """Fill the tables of an empty database."""
    from django_nobroker.models import Attempt, Job

    from . import outage

    outage.run([503])
    real = Job.objects.get()
    chance = random.Random(1)
    first = timezone.now() - timedelta(seconds=MONTH)
    Job.objects.update(created_at=first, finished_at=first)
    step = MONTH / PARTS / len(PART)
    states = chance.sample(PART, len(PART))
    jobs = Job.objects.bulk_create(
        [
            job(number, state, first + timedelta(seconds=step * number), chance, real)
            for number, state in enumerate(states[1:], 2)
        ],
        batch_size=2_000,
    )
    log(jobs)
    for part in range(1, PARTS):
        copy(Job, part)
    outage.copy_attempts(1)
    others = Job.objects.dead().filter(attempts__lt=real.attempts).iterator()
    rows = chain.from_iterable(map(attempts, others))
    while some := list(islice(rows, 2_000)):
        Attempt.objects.bulk_create(some)
    write_minutes()
    write_workers()
    write_gates()


def job(number, state, created, chance, real):
    """Return one job, unsaved: some queues, tasks and errors are common, and some are rare."""
    from django_nobroker.models import Job

    ended = created + timedelta(seconds=5)
    task = min(int(chance.expovariate(0.25)), TASKS - 1)
    columns = {
        "id": number,
        "queue": QUEUES[task % len(QUEUES)],
        "task": f"shop.tasks.do_{task}" if task % 3 else "",
        "payload_text": json.dumps({"args": [number, "pears" * 20], "kwargs": {"token": "t0ps3"}}),
        "priority": chance.choice((0, 0, 0, 10)),
        "state": state,
        "job_id": f"key{MARK}{number}" if number % 3 == 0 else None,
        "subject": f"shop.order:{MARK}{number // 4}" if number % 2 else None,
        "created_at": created,
        # Delayed ones wait until long after the last part.
        "available_at": created + timedelta(days=60 if state == "ready" and number % 5 == 0 else 0),
    }
    if state != "ready":
        columns |= {"finished_at": ended, "started_at": created, "attempts": 1, "fence": 2}
        columns |= {"leased_at": created, "leased_by": f"web-{number % 20}:2211"}
    if state == "dead":
        name, message = ERRORS[min(int(chance.expovariate(0.4)), len(ERRORS) - 1)]
        columns |= {"error_class": name, "last_error": f"{name.rpartition('.')[2]}: {message}"}
        # Half of them ran out of attempts in an outage. The others were given only one.
        if chance.random() < 0.5:
            copied = ("error_class", "last_error", "attempts", "fence")
            columns |= {name: getattr(real, name) for name in copied}
    return Job(**columns)


def attempts(dead):
    """Yield the failed attempts of a dead letter."""
    from django_nobroker.models import Attempt

    for number in range(1, dead.attempts + 1):
        yield Attempt(
            job=dead,
            fence=2 * number - 1,
            number=number,
            worker="web-1:2211",
            started_at=dead.started_at,
            ended_at=dead.finished_at,
            error_class=dead.error_class,
            message=dead.last_error,
            traceback=TRACEBACK + dead.last_error,
        )


def log(jobs):
    """Note in the admin's log that a person retried each of these."""
    from django.contrib.admin.models import CHANGE, LogEntry
    from django.contrib.auth.models import User
    from django.contrib.contenttypes.models import ContentType

    columns = {
        "user": User.objects.get(),
        "content_type": ContentType.objects.get_for_model(jobs[0]),
        "action_flag": CHANGE,
        "change_message": "Retried: it was dead after 3 attempts.",
    }
    LogEntry.objects.bulk_create(
        [LogEntry(object_id=str(one.pk), object_repr=str(one), **columns) for one in jobs],
        batch_size=2_000,
    )


def copy(model, part):
    """Write one more part of the month: the first one again, later."""
    columns = [field.column for field in model._meta.concrete_fields]
    values = dict(zip(columns, columns, strict=True))
    for column in columns:
        if column.endswith("_at"):
            later = LATER[connection.vendor]
            values[column] = later.format(column=column, seconds=MONTH // PARTS * part)
    for key in ("job_id", "subject"):
        values[key] = f"REPLACE({key}, '{MARK}', '{MARK.replace('0', str(part))}')"
    values["id"] = f"id + {part * len(PART)}"
    table = model._meta.db_table
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {table} ({', '.join(values)}) SELECT {', '.join(values.values())}"
            f" FROM {table} WHERE id <= {len(PART)}"
        )


def write_minutes():
    """Write what the queues did in each minute of the last day."""
    from django_nobroker.models import Minute

    now = timezone.now().replace(second=0, microsecond=0)
    Minute.objects.bulk_create(
        [
            Minute(
                queue=queue,
                minute=now - timedelta(minutes=ago),
                done=ago % 60,
                failed=ago % 7,
                dead=ago % 3,
                wait_seconds=ago % 50,
                run_seconds=ago % 40,
            )
            for queue in QUEUES
            for ago in range(1_440)
        ],
        batch_size=2_000,
    )


def write_workers():
    """Write twenty workers that are up, and ten running jobs."""
    from django_nobroker.models import Job, WorkerProcess

    WorkerProcess.objects.bulk_create(
        WorkerProcess(identity=f"web-{n}:2211", host=f"web-{n}", pid=2211, queues="*")
        for n in range(20)
    )
    newest = Job.objects.filter(state="ready").order_by("-pk").values_list("pk", flat=True)[:10]
    Job.objects.filter(pk__in=list(newest)).update(
        state="leased",
        leased_by="web-0:2211",
        leased_at=timezone.now(),
        lease_expires_at=timezone.now() + timedelta(days=1),
        progress=0.5,
    )


def write_gates():
    """Add 100,000 jobs with gates: a batch behind one limit, and 10,000 ordering keys."""
    from django_nobroker import Batch, Job, Limit, Queue
    from django_nobroker.transitions.gates.gatekeeper import Gatekeeper

    with connection.cursor() as cursor:
        for statement in connection.ops.sequence_reset_sql(no_style(), [Job]):
            cursor.execute(statement)
    queue = Queue("exports")
    queue.enqueue_many([*range(100 * PARTS)] * 2, ordered="account:{payload}")
    with Batch() as batch:
        queue.enqueue_many(range(800 * PARTS), limit=Limit(5), batch=batch)
        queue.enqueue("report", after=batch)
    queue.enqueue("receipt", after=Job.objects.filter(state="dead").earliest("pk"))
    Gatekeeper("default").catch_up(seconds=600)
