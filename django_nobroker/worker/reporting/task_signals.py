"""Django's signals about tasks: who sends them, and what is logged without them."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from ...backend import NobrokerBackend
from ...models import Job
from ...tasks import SUPPORTED
from ...tasks.signals import LOG_OF_TASKS, is_logged

if SUPPORTED:
    from ...tasks.framework import task_backends

logger = logging.getLogger("django_nobroker")
FAILED = "FAILED"


class Senders(dict[str, type]):
    """The classes that send the signals of tasks, by the alias of the backend that wrote them."""

    def __missing__(self, alias: str) -> type:
        try:
            self[alias] = type(task_backends[alias])
        except ImproperlyConfigured:
            # No longer in TASKS.
            self[alias] = NobrokerBackend
        return self[alias]


def log_state(signal: Any, job: Job, state: str, error: BaseException | None = None) -> bool:
    """Log what Django's own receiver of a signal would; return whether anything was logged."""
    level = logging.ERROR if state == FAILED else logging.INFO
    if not is_logged(signal, level):
        return False
    LOG_OF_TASKS.log(level, "Task id=%s path=%s state=%s", job.id, job.task, state, exc_info=error)
    return True


def send_signal(signal: Any, sender: type, result: Any) -> None:
    """Send one of Django's task signals; an error of a receiver is logged and goes no further."""
    outcomes: Iterable[tuple[Any, Any]] = signal.send_robust(sender, task_result=result)
    for receiver, outcome in outcomes:
        if isinstance(outcome, Exception):
            logger.error(
                "The receiver %r of a signal about task id=%s raised %s.",
                receiver,
                result.id,
                type(outcome).__name__,
                exc_info=outcome,
            )
