"""The tasks of `repeated`. Each records its worker and the time."""

import os
import time

from django_nobroker import task
from tests.concurrency.programs.scene import mark


@task(takes_context=True, timeout=0.2, max_attempts=1)
def overrun(context):
    mark("starts", f"{time.monotonic()} {context.job.leased_by}")
    try:
        # Nothing waits for this process, so only the worker can end it.
        os.posix_spawnp("sleep", ["sleep", "600"], os.environ)
        time.sleep(600)
    finally:
        mark("timeouts", time.monotonic())


@task(takes_context=True, max_attempts=1)
def succeed(context):
    mark("starts", f"{time.monotonic()} {context.job.leased_by}")
