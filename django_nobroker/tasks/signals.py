"""Whether anybody receives Django's signals about tasks.

Each carries a result, which takes as long to make as leasing and settling the job. Django's own
receivers only write a line to the log.
"""

from __future__ import annotations

import logging
from typing import Any

from django.conf import settings
from django.utils.log import RequireDebugTrue

from .. import compat
from . import FRAMEWORK, SUPPORTED

if SUPPORTED:
    from .framework import signals

# Where Django's own receivers write, and their ids.
LOG_OF_TASKS = logging.getLogger(FRAMEWORK)
LOGGING: set[object] = set()
if SUPPORTED:
    LOGGING = {id(value) for name, value in vars(signals).items() if name.startswith("log_task_")}


def is_received(signal: Any) -> bool:
    """Return whether a signal has receivers other than Django's own."""
    return not LOGGING.issuperset(compat.receiver_ids(signal))


def is_logged(signal: Any, level: int) -> bool:
    """Return whether Django's own receiver of a signal would write a line of this level."""
    return is_written(level) and not LOGGING.isdisjoint(compat.receiver_ids(signal))


def is_written(level: int) -> bool:
    """Return whether a line of this level in the log of tasks may reach anybody.

    Django's default logging enables INFO, and then discards such records unless DEBUG is on.
    Creating the two records of a task takes as long as running it.
    """
    if not LOG_OF_TASKS.isEnabledFor(level):
        return False
    if level > logging.INFO or LOG_OF_TASKS.filters or compat.is_patched(LOG_OF_TASKS):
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
