"""Loads the project in a supervisor that is going to fork its workers.

Nothing may be open at a fork: the children would share the socket of a connection.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from importlib import import_module

from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.db import connections

from .. import conf
from ..integrations import adapters
from ..middleware import chain
from .execution.handlers import Handler
from .options import WorkerOptions

logger = logging.getLogger("django_nobroker")


def preload(options: WorkerOptions, handler: str | None) -> None:
    """Import what jobs are likely to need, and close what that has opened."""
    chain.installed()
    if handler is not None:
        Handler.of(handler)
    # A module that fails is left to the workers, which report it when a job needs it.
    current = conf.current()
    queues = [name for name in options.queues or current.queues if options.serves(name)]
    for path in [current.defaults.handler, *(current.options(name).handler for name in queues)]:
        with suppress(Exception):
            Handler.of(path)
    modules = [f"{app.name}.tasks" for app in apps.get_app_configs()]
    for module in [*modules, getattr(settings, "ROOT_URLCONF", "")]:
        with suppress(Exception):
            import_module(module)
    for adapter in adapters.registry.values():
        # This loads the framework and its tasks.
        adapter.periodic()
    _close_all()
    if threads := [one.name for one in threading.enumerate() if one is not threading.main_thread()]:
        logger.warning(
            "Loading the project has started threads, which won't run in the worker processes: %s. "
            "Remove --preload unless they are restarted after a fork.",
            ", ".join(threads),
        )


def _close_all() -> None:
    caches.close_all()
    for connection in connections.all(initialized_only=True):
        connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
