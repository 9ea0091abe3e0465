"""What went wrong in that night: the causes of its dead letters, and the letters."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from django_nobroker.models import Attempt, Job

WORKERS = ("web-1", "web-2")
RUN = timedelta(seconds=0.4)
TRACEBACK = """\
Traceback (most recent call last):
  File "/srv/shop/tasks.py", line {line}, in {function}
    {code}
{error}
"""


@dataclass(frozen=True)
class Trouble:
    """One cause: how many letters it made, and how many minutes ago the first and the last."""

    queue: str
    error: str
    message: str
    count: int
    first: int
    last: int
    attempts: int
    task: str
    kwargs: Mapping
    # Where it was raised: line, function, code.
    frame: tuple
    # The error that it wraps.
    behind: str = ""


TROUBLES = (
    Trouble(
        "emails",
        "smtplib.SMTPServerDisconnected",
        "Connection unexpectedly closed",
        count=214,
        first=61,
        last=19,
        attempts=5,
        task="shop.tasks.send_mail",
        kwargs={"mail": "confirmation", "user": 4100, "order": 90210},
        frame=(44, "send_mail", "EmailMessage(subject, body, to=[user.email]).send()"),
    ),
    Trouble(
        "webhooks",
        "shop.tasks.WebhookFailed",
        "Could not announce order {order}",
        behind="requests.exceptions.HTTPError: 503 Service Unavailable",
        count=38,
        first=74,
        last=3,
        attempts=8,
        task="shop.tasks.announce_order",
        kwargs={"order": 90170},
        frame=(61, "announce_order", "response.raise_for_status()"),
    ),
    Trouble(
        "webhooks",
        "shop.tasks.WebhookFailed",
        "Could not announce order {order}",
        behind="requests.exceptions.HTTPError: 402 Payment Required",
        count=9,
        first=240,
        last=12,
        attempts=8,
        task="shop.tasks.announce_order",
        kwargs={"order": 90020},
        frame=(61, "announce_order", "response.raise_for_status()"),
    ),
    Trouble(
        "thumbnails",
        "django_nobroker.outcomes.Reject",
        "products/pear-2.heic is not a picture.",
        count=6,
        first=412,
        last=35,
        attempts=1,
        task="shop.tasks.make_thumbnail",
        kwargs={"product": 318, "width": 480},
        frame=(58, "make_thumbnail", 'raise Reject(f"{name} is not a picture.")'),
    ),
    Trouble(
        "newsletter",
        "builtins.TimeoutError",
        "The read operation timed out",
        count=12,
        first=190,
        last=171,
        attempts=3,
        task="testproject.shop.tasks.email_users",
        kwargs={"emails": ["kim@example.org"], "subject": "Pears are in", "message": "Dear Kim"},
        frame=(23, "email_users", "return send_mail(subject, message, None, emails)"),
    ),
    Trouble(
        "emails",
        "django_nobroker.outcomes.Reject",
        "The customer has left.",
        count=3,
        first=655,
        last=98,
        attempts=1,
        task="shop.tasks.send_mail",
        kwargs={"mail": "welcome", "user": 17},
        frame=(40, "send_mail", 'raise Reject("The customer has left.")'),
    ),
)


def call(task, **kwargs):
    """Return the columns of a job that calls a task."""
    payload = {"args": [], "kwargs": kwargs}
    return {"task": task, "backend": "default", "payload_text": json.dumps(payload)}


def letters(trouble, now, chance):
    """Yield the dead letters of one cause, unsaved: few at first, most at the end."""
    span = trouble.first - trouble.last
    ends = sorted(trouble.last + span * chance.random() ** 1.5 for _ in range(trouble.count))
    for number, ago in enumerate(reversed(ends)):
        died = now - timedelta(minutes=ago)
        began = died - before_the_end(trouble.attempts, 1) - RUN
        kwargs = {
            key: value + number if key in {"order", "user"} else value
            for key, value in trouble.kwargs.items()
        }
        order = kwargs.get("order")
        message = trouble.message.format(order=order)
        letter = Job(
            queue=trouble.queue,
            **call(trouble.task, **kwargs),
            state="dead",
            attempts=trouble.attempts,
            max_attempts=max(3, trouble.attempts),
            fence=2 * trouble.attempts,
            job_id=f"confirmation-{order}" if "mail" in kwargs and order else None,
            subject=f"shop.order:{order}" if order else None,
            error_class=trouble.error,
            last_error=f"{trouble.error.rpartition('.')[2]}: {message}",
            created_at=began - timedelta(milliseconds=30),
            available_at=died - RUN,
            started_at=began,
            finished_at=died,
        )
        letter.traceback = traceback_of(trouble, message)
        yield letter


def traceback_of(trouble, message):
    """Return the traceback of one of its letters."""
    line, function, code = trouble.frame
    error = f"{trouble.error.removeprefix('builtins.')}: {message}"
    text = TRACEBACK.format(line=line, function=function, code=code, error=trouble.behind or error)
    if trouble.behind:
        code = f"raise {trouble.error.rpartition('.')[2]}(order) from error"
        text += "\nThe above exception was the direct cause of the following exception:\n\n"
        text += TRACEBACK.format(line=line + 2, function=function, code=code, error=error)
    return text


def before_the_end(attempts, number):
    """Return how long before the last attempt this one ended: each waits twice as long."""
    return timedelta(seconds=2**attempts - 2**number)


def attempts_of(letter):
    """Yield the failed attempts of a dead letter."""
    for number in range(1, letter.attempts + 1):
        ended = letter.finished_at - before_the_end(letter.attempts, number)
        yield Attempt(
            job=letter,
            fence=2 * number - 1,
            number=number,
            worker=WORKERS[number % 2],
            started_at=ended - RUN,
            ended_at=ended,
            error_class=letter.error_class,
            message=letter.last_error,
            traceback=letter.traceback,
        )
