"""Loads the parts of the project that a management command gets from Django's system checks.

Workers skip those checks, and a module that fails to import here never stops them.
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings

from .. import conf
from ..output import logs
from ..tasks import SUPPORTED
from ..values.failures import Failure, first_line
from ..values.redaction import Redactor

if TYPE_CHECKING or SUPPORTED:
    from ..tasks.framework import Task

logger = logging.getLogger("django_nobroker")


def import_urlconf() -> None:
    """Import the URLconf, and with it the views and the receivers that they connect."""
    name = getattr(settings, "ROOT_URLCONF", None)
    # Before the apps are ready, the admin's URLs would be built without their models.
    if name and isinstance(name, str) and apps.ready:
        _import_urlconf_once(name)


@cache
def _import_urlconf_once(name: str) -> None:
    try:
        import_module(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and not error.code:
            # A stop signal has come, which the command checks for before it starts a job.
            return
        logs.enable()
        logger.warning(
            "The URLconf %s cannot be imported: %s. Jobs will run without the signal receivers "
            "that it connects. Run manage.py check for the traceback.",
            name,
            first_line(Redactor(conf.current().secret_keys).hide(Failure.of(error).message)),
        )


def import_task_modules() -> None:
    """Import each app's `tasks` module. A failure is reported when a job needs the module."""
    for app in apps.get_app_configs():
        with suppress(Exception, SystemExit):
            import_module(f"{app.name}.tasks")
    logs.enable()


def find_tasks() -> list[Task[..., Any]]:
    """Return the tasks of the modules that are imported already."""
    if not SUPPORTED:
        return []
    found = []
    for module in list(sys.modules.values()):
        # vars() and isinstance() would evaluate lazy modules and objects.
        with suppress(AttributeError):
            values = list(object.__getattribute__(module, "__dict__").values())
            found += [value for value in values if issubclass(type(value), Task)]
    return found
