"""Runs the jobs of a queue on your own event loop."""

import asyncio
import logging
import signal
from contextlib import suppress

from django.db import InterfaceError, OperationalError

from django_nobroker import LeaseLost, Queue

TIME_LIMIT = 300  # Seconds for one job. Its lease must last longer.


async def retry(call, *args, **kwargs):
    while True:
        try:
            return await call(*args, **kwargs)
        except (InterfaceError, OperationalError) as error:
            logging.warning("Retrying after a database error: %s", error)
            await asyncio.sleep(1)


async def consume(send):
    queue, stopping = Queue("webhooks"), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)  # Unix only
    while not stopping.is_set():
        job = await retry(queue.alease_one, visibility_timeout=TIME_LIMIT + 30)
        if job is None:
            await asyncio.sleep(1)
            continue
        with suppress(LeaseLost):  # For example, the job was cancelled.
            try:
                await asyncio.wait_for(send(job.payload), TIME_LIMIT)
            except Exception as error:
                await retry(queue.anack, job, error=error)
            else:
                await retry(queue.aack, job)
