"""Dead letters with the tracebacks of real exceptions."""

import asyncio
import json

from django_nobroker.db.clock import Ahead
from django_nobroker.models import Attempt, Job
from django_nobroker.values.failures import Failure


def bury(function, *args, hours_ago=0, payload=None, **columns):
    """Call a function that fails, and return a dead letter with its error."""
    try:
        function(*args)
    except Exception as error:
        failure = Failure.of(error)
    job = Job.objects.create(
        state="dead",
        attempts=1,
        payload_text=json.dumps(payload),
        finished_at=Ahead(Job.objects.count() - 600 - 3600 * hours_ago),
        error_class=failure.error_class,
        last_error=failure.message,
        **{"queue": "orders", **columns},
    )
    Attempt.objects.create(
        job=job, fence=1, number=1, message=failure.message, traceback=failure.traceback
    )
    return Job.objects.get(pk=job.pk)


def call_api(reason):
    raise OSError(reason)


def wrapped(reason, inner=call_api):
    try:
        inner(reason)
    except Exception as error:
        raise RuntimeError("Could not sync") from error


def in_task_group(*reasons, inner=call_api):
    async def one(reason):
        inner(reason)

    async def main():
        async with asyncio.TaskGroup() as group:
            for reason in reasons:
                group.create_task(one(reason))

    asyncio.run(main())
