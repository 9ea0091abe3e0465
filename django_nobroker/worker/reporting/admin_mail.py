"""Mails ADMINS about dead payload jobs, as Django's logging does for failed tasks.

Django's mail handler belongs to the logger `django`, which our records do not reach.
"""

from __future__ import annotations

import logging

from django.conf import settings
from django.utils.log import AdminEmailHandler

from ...logs import about
from ...models import Job

logger = logging.getLogger("django_nobroker")


def handlers() -> list[logging.Handler]:
    """Return Django's mail handlers, unless the project has routed or muted our log itself."""
    if not (settings.ADMINS and logger.propagate and logger.isEnabledFor(logging.ERROR)):
        return []
    if _mailing(logger) or _mailing(logging.root):
        return []
    return _mailing(logging.getLogger("django"))


def send(job: Job, error: BaseException | None) -> None:
    """Report that a job is dead. Blocks for as long as the mail server does."""
    exc_info = None if error is None else (type(error), error, error.__traceback__)
    record = logger.makeRecord(
        logger.name, logging.ERROR, __file__, 0, "%s is dead.", (job,), exc_info, extra=about(job)
    )
    # The project's filters may drop the record or remove secrets from it.
    passed: object = logger.filter(record)
    if not passed:
        return
    if isinstance(passed, logging.LogRecord):
        record = passed
    for handler in handlers():
        if handler.level <= record.levelno:
            handler.handle(record)


def _mailing(owner: logging.Logger) -> list[logging.Handler]:
    return [handler for handler in owner.handlers if isinstance(handler, AdminEmailHandler)]
