"""Makes sure that ADMINS and each log destination hear of a dead job once.

Our logger does not reach Django's mail handler, and Django logs a failed task a second time.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from django.conf import settings
from django.utils.log import AdminEmailHandler

from ..logs import about
from ..tasks import FRAMEWORK
from ..tasks.signals import LOG_OF_TASKS, active_handlers
from .events import Event
from .log import exc_info, logger

_unmailed: ContextVar[set[logging.LogRecord] | None] = ContextVar("unmailed", default=None)


@contextmanager
def defer_mail() -> Iterator[set[logging.LogRecord]]:
    """Keep the block's log records from mail handlers, and collect them for `mail_record`."""
    for handler in _mailers(logger):
        if _defer not in handler.filters:
            # First, so that a filter that limits the rate sees each record once.
            handler.filters.insert(0, _defer)
    records: set[logging.LogRecord] = set()
    token = _unmailed.set(records)
    try:
        yield records
    finally:
        _unmailed.reset(token)


def _defer(record: logging.LogRecord) -> bool:
    if (records := _unmailed.get()) is None or record.name != logger.name:
        return True
    records.add(record)
    return False


def mail_record(record: logging.LogRecord) -> None:
    """Pass a deferred record to the mail handlers."""
    for handler in _mailers(logger):
        if record.levelno >= handler.level:
            handler.handle(record)


def mail_admins(event: Event) -> None:
    """Mail ADMINS, unless a log record does that, or the project has routed or muted our log."""
    if not (settings.ADMINS and logger.propagate and logger.isEnabledFor(logging.ERROR)):
        return
    if _mailers(logger):
        return
    # The logger of Django's own framework, unlike the backport's, is below `django`.
    if event.is_task and (FRAMEWORK == "django.tasks" or _mailers(LOG_OF_TASKS)):
        return
    job, info = event.job, exc_info(event)
    record = logger.makeRecord(
        logger.name, logging.ERROR, __file__, 0, "%s is dead.", (job,), info, extra=about(job)
    )
    # The project's filters may drop the record or replace it.
    passed: object = logger.filter(record)
    if passed:
        for handler in _mailers(logging.getLogger("django")):
            handler.handle(passed if isinstance(passed, logging.LogRecord) else record)


def logged_once(event: Event, send: Callable[[], object]) -> None:
    """Send `task_finished` for a dead or cancelled task, which Django logs as an ERROR.

    That record goes only where ours did not, and nowhere for a cancelled task.
    """
    thread, info = threading.get_ident(), exc_info(event)
    reached = [_destination(handler) for handler in active_handlers(logger, logging.ERROR)]

    def divert(record: logging.LogRecord) -> bool:
        if threading.get_ident() != thread or record.levelno != logging.ERROR:
            return True
        record.exc_info = record.exc_info and info
        for handler in active_handlers(LOG_OF_TASKS, logging.ERROR):
            if not event.is_lost and _destination(handler) not in reached:
                handler.handle(record)
        return False

    LOG_OF_TASKS.addFilter(divert)
    try:
        if event.error is not None:
            # Receivers find the error in sys.exc_info(), as with Django's own backends.
            raise event.error
    except BaseException:
        send()
    else:
        send()
    finally:
        LOG_OF_TASKS.removeFilter(divert)


def _mailers(owner: logging.Logger) -> list[logging.Handler]:
    handlers = active_handlers(owner, logging.ERROR)
    return [handler for handler in handlers if isinstance(handler, AdminEmailHandler)]


def _destination(handler: logging.Handler) -> object:
    if isinstance(handler, AdminEmailHandler):
        return type(handler)
    return getattr(handler, "stream", None) or handler
