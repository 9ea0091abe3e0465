"""The package's logger, and the `extra` keys of every log record about a job."""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, suppress

from ..models import Job


def enable() -> None:
    """Undo `disable_existing_loggers` for our logger. Call it after loading the project's code.

    That option is on by default, and hits whichever loggers happen to be imported by then.
    """
    logging.getLogger("django_nobroker").disabled = False


def ignoring_handler_errors() -> AbstractContextManager[None]:
    """Return the context manager for logging on an event loop.

    A log handler that writes to a table raises there, which must not fail a job or end the loop.
    """
    return suppress(Exception)


def about(job: Job) -> dict[str, object]:
    """Return the `extra` of a log record: always the same five keys."""
    return {
        "job_id": job.id,
        "queue": job.queue,
        "task": job.task,
        "attempt": job.attempts,
        "worker": job.leased_by,
    }
