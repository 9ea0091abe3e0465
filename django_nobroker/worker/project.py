"""Loads the parts of the project that a management command gets from Django's system checks.

A signal receiver in a module that the worker hasn't imported would silently miss its jobs' signals.
A module that fails to import here never stops the worker.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.template import engines

from .. import compat, conf
from ..integrations import adapters
from ..masking.redaction import Redactor
from ..output import logs
from ..tasks import SUPPORTED, loading_if_unknown
from ..values.failures import Failure, first_line
from .runtime.process import is_main_thread

if TYPE_CHECKING or SUPPORTED:
    from ..tasks.framework import Task

logger = logging.getLogger("django_nobroker")

# From the errors of signal.signal() and asyncio.get_event_loop().
_NEEDS_MAIN_THREAD = ("only works in main thread", "no current event loop in thread")


def import_project() -> None:
    """Import the modules in which a project may connect receivers, other than its models."""
    import_views_and_template_tags()
    if apps.ready:
        for adapter in adapters.registry.values():
            adapter.import_project()


def finding_tasks_like_worker() -> AbstractContextManager[None]:
    """Return a context manager that imports the project if a task fails to import.

    Importing it up front would slow each command, and run a URLconf's queries before `migrate`.
    """
    # In a test, the views would keep any mock that is in place now.
    return nullcontext() if compat.is_test_run() else loading_if_unknown(import_project)


def import_views_and_template_tags() -> None:
    """Import most of what the system checks do, in a way that is also safe during a request."""
    # Before the apps are ready, the admin's URLs would be built without their models.
    if not apps.ready:
        return
    name = getattr(settings, "ROOT_URLCONF", None)
    if name and isinstance(name, str):
        _import_urlconf(name)
    _import_template_libraries()


@cache
def _import_urlconf(name: str) -> None:
    with warning_of_errors(f"The URLconf {name} cannot be imported"):
        import_module(name)


@cache
def _import_template_libraries() -> None:
    with warning_of_errors("A template tag library cannot be imported"):
        engines.all()


@contextmanager
def warning_of_errors(what: str) -> Iterator[None]:
    """Log an error in the block as a warning that starts with `what`, instead of raising it."""
    try:
        yield
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and not error.code:
            # A stop signal has come, which the command checks for before it starts a job.
            return
        logs.enable()
        logger.warning(
            "%s: %s. Workers run jobs without the signal receivers that it connects. Run "
            "manage.py check for the traceback.",
            what,
            first_line(Redactor(conf.current().secret_keys).hide(Failure.of(error).message)),
        )


def import_task_modules() -> None:
    """Import each app's `tasks` module. A failure is reported when a job needs the module."""
    for app in apps.get_app_configs():
        with suppress(Exception, SystemExit):
            import_module(f"{app.name}.tasks")
    logs.enable()


def main_thread_advice(error: BaseException) -> str:
    """Return sentences for the log if an import has failed for want of the main thread."""
    text = Failure.of(error).message
    if is_main_thread() or not any(sign in text for sign in _NEEDS_MAIN_THREAD):
        return ""
    return (
        " The module needs the main thread, but this worker runs jobs on other threads. Import it "
        "in an AppConfig.ready(), or use --processes instead of --concurrency."
    )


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
