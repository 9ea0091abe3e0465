"""Masks a job's secrets in what Celery's tracer logs."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..events.log import escape_traceback, masked_exc_info
from ..events.mail_loop import begin_report
from ..models import Job
from ..output.texts import JobTexts

_texts: ContextVar[JobTexts] = ContextVar("texts")


@contextmanager
def masking(job: Job) -> Iterator[None]:
    """Mask the records that the tracer logs inside the block."""
    logging.getLogger("celery.app.trace").addFilter(_mask)
    token = _texts.set(JobTexts(job))
    try:
        yield
    finally:
        _texts.reset(token)


def _mask(record: logging.LogRecord) -> bool:
    if (texts := _texts.get(None)) is None:
        return True
    if record.levelno >= logging.ERROR and isinstance(texts.job, Job):
        begin_report(texts.job, logging.getLogger(record.name))
    # Changed in place, because Celery also passes this dictionary as `record.data`.
    if isinstance(values := record.args, dict):
        for name, value in values.items():
            if isinstance(value, str):
                values[name] = texts.text(value)
    if record.exc_info and (error := record.exc_info[1]) is not None:
        masked = masked_exc_info(error, texts)
        if masked[1] is not error or texts.has_secrets:
            record.exc_info = masked
    return escape_traceback(record)
