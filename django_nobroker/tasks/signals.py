"""Whether anybody receives Django's signals about tasks.

Each carries a result, which takes as long to make as leasing and settling the job. Django's own
receivers only write a line to the log.
"""

from __future__ import annotations

import logging
from typing import Any

from django.conf import settings
from django.utils.log import RequireDebugTrue

from . import SUPPORTED

if SUPPORTED:
    from django.tasks import signals

# Where Django's own receivers write, and their ids.
LOG_OF_TASKS = logging.getLogger("django.tasks")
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
    # Error trackers such as Sentry replace callHandlers(), and so get records without a handler.
    is_tapped = getattr(LOG_OF_TASKS.callHandlers, "__globals__", None) is not vars(logging)
    if level > logging.INFO or LOG_OF_TASKS.filters or is_tapped:
        return True
    logger: logging.Logger | None = LOG_OF_TASKS
    while logger is not None:
        for handler in logger.handlers:
            if handler.level <= level and not _is_off(handler):
                return True
        logger = logger.parent if logger.propagate else None
    return False


def _is_off(handler: logging.Handler) -> bool:
    """Return whether a handler is for DEBUG only, like Django's console, and DEBUG is off."""
    filters = handler.filters
    return bool(filters) and type(filters[0]) is RequireDebugTrue and not settings.DEBUG
