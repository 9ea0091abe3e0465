"""Keeps JobLogHandler in place when Celery sets up logging."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from ..log import JobLogHandler, handlers_of


@contextmanager
def keeping_job_logs() -> Iterator[None]:
    """Hide each JobLogHandler while Celery sets up logging, and give it the same records after.

    Celery removes handlers, changes levels, and stops the records of tasks from propagating.
    """
    found = [
        (logger, logger.getEffectiveLevel(), handler)
        for logger in map(logging.getLogger, (None, "celery", "celery.task", "celery.redirected"))
        for handler in handlers_of(logger)
        if isinstance(handler, JobLogHandler)
    ]
    for logger, _, handler in found:
        logger.removeHandler(handler)
    try:
        yield
    finally:
        for logger, level, handler in found:
            if handler not in handlers_of(logger):
                logger.addHandler(handler)
            if logger.getEffectiveLevel() > level:
                logger.setLevel(level)
