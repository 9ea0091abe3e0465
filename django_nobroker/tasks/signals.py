"""Whether anybody receives Django's signals about tasks.

Each carries a result, which takes as long to make as leasing and settling the job. Django's own
receivers only write a line to the log.
"""

from __future__ import annotations

import logging
from types import FunctionType, MethodType
from typing import Any

from django.conf import settings
from django.utils.log import RequireDebugTrue

from . import FRAMEWORK, SUPPORTED

if SUPPORTED:
    from .framework import signals

# Where Django's own receivers write, and their ids.
LOG_OF_TASKS = logging.getLogger(FRAMEWORK)
LOGGING = (
    {id(signals.log_task_enqueued), id(signals.log_task_started), id(signals.log_task_finished)}
    if SUPPORTED
    else set()
)


def is_received(signal: Any) -> bool:
    """Return whether a signal has receivers other than Django's own."""
    # An entry begins with the ids of the receiver and of the sender that it wants. Asked for each
    # job, and a loop takes half the time of any().
    for entry in signal.receivers:  # noqa: SIM110
        if entry[0][0] not in LOGGING:
            return True
    return False


def is_logged(signal: Any, level: int) -> bool:
    """Return whether Django's own receiver of a signal would write a line of this level."""
    return is_written(level) and any(entry[0][0] in LOGGING for entry in signal.receivers)


def is_written(level: int) -> bool:
    """Return whether a line of this level in the log of tasks may reach anybody.

    Django's default logging enables INFO, and then discards such records unless DEBUG is on.
    Creating the two records of a task takes as long as running it.
    """
    if not LOG_OF_TASKS.isEnabledFor(level):
        return False
    if level > logging.INFO or LOG_OF_TASKS.filters:
        return True
    # Error trackers and monitoring agents patch these, and so get records without a handler.
    if _is_patched(LOG_OF_TASKS.callHandlers) or _is_patched(LOG_OF_TASKS.handle):
        return True
    logger: logging.Logger | None = LOG_OF_TASKS
    while logger is not None:
        for handler in logger.handlers:
            if handler.level <= level and not _is_off(handler):
                return True
        logger = logger.parent if logger.propagate else None
    return False


def _is_patched(method: Any) -> bool:
    """Return whether a method of a logger is not that of the standard library."""
    # By type(): a proxy, as made by wrapt, has the attributes and the __class__ of the original.
    function = method.__func__ if type(method) is MethodType else None
    return type(function) is not FunctionType or function.__globals__ is not logging.__dict__


def _is_off(handler: logging.Handler) -> bool:
    """Return whether a handler is for DEBUG only, like Django's console, and DEBUG is off."""
    filters = handler.filters
    return bool(filters) and type(filters[0]) is RequireDebugTrue and not settings.DEBUG
