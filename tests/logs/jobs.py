"""Jobs that log."""

import asyncio
import logging
import time

from asgiref.sync import sync_to_async
from django.db import transaction

from django_nobroker import task
from django_nobroker.log import JobFilter, JobLogHandler
from tests.support import DEADLINE
from tests.support.logs import logger


@task
def count(name):
    logger.info("%s 1", name)
    time.sleep(0.01)
    with transaction.atomic():
        transaction.on_commit(lambda: logger.info("%s 2", name))
    asyncio.run(asyncio.to_thread(logger.info, "%s 3", name))


@task
async def count_async(name):
    logger.info("%s 1", name)
    await asyncio.sleep(0.01)
    await sync_to_async(logger.info)("%s 2", name)
    await asyncio.to_thread(logger.info, "%s 3", name)


@task(max_attempts=1)
def hang():
    logger.warning("Calling the bank.")
    time.sleep(DEADLINE)


@task
def report_failure(library):
    import loguru
    import structlog

    loggers = {"logging": logger, "structlog": structlog.get_logger(), "loguru": loguru.logger}
    if chosen := loggers.get(library):
        chosen.info(f"Trying {library}.")
        divisor = "local" + "value"
        try:
            1 / divisor
        except TypeError:
            chosen.exception(f"Failed in {library}.")


@task
def set_up_logging():
    handler = JobLogHandler()
    handler.addFilter(JobFilter())
    handler.setFormatter(logging.Formatter("%(job_id)s %(message)s"))
    logger.addHandler(handler)
    logger.warning("Ready.")
