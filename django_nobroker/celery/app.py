"""The project's Celery application, and its tasks."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from itertools import takewhile
from typing import Any

from celery import Celery, Task
from celery.app.annotations import resolve_all
from celery.app.defaults import _TO_OLD_KEY
from celery.fixups.django import DjangoWorkerFixup
from django.core.checks.registry import Tags, registry
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .. import conf
from ..exceptions import UnknownTask
from ..values.failures import Failure
from ..worker.project import import_views_and_template_tags, warning_of_errors

ROUTING = ("queue", "exchange", "exchange_type", "routing_key")


def get_app() -> Celery:
    """Return the application that CELERY_APP names. This imports no task module."""
    return _load(conf.current().celery_app)


@cache
def _load(path: str | None) -> Celery:
    app = path and import_string(path)
    if not isinstance(app, Celery):
        raise ImproperlyConfigured(
            "NOBROKER['CELERY_APP'] must be the dotted path of a Celery instance, such as "
            f"'mysite.celery.app', not {path!r}."
        )
    return app


def is_own(app: Celery) -> bool:
    """Return whether CELERY_APP names this application. This imports nothing."""
    module, _, name = (conf.current().celery_app or "").rpartition(".")
    return getattr(sys.modules.get(module), name, None) is app


def app_with_tasks() -> Celery:
    """Return the application, with every module imported that a Celery worker would import."""
    app = get_app()
    # Not cached with the tasks, because it does nothing until Django's apps are ready.
    if not os.environ.get("CELERY_SKIP_CHECKS"):
        import_views_and_template_tags()
    return _import_tasks(app)


@cache
def _import_tasks(app: Celery) -> Celery:
    # Celery would run the system checks, one of which calls this function, and django.setup(),
    # which resets logging and the script prefix of the current request.
    with without_fixup("validate_models"):
        app.loader.import_default_modules()
    app.finalize()
    return app


@cache
def run_system_checks() -> None:
    """Run the system checks for what they import, and ignore their messages, as Celery does."""
    if os.environ.get("CELERY_SKIP_CHECKS"):
        return
    for check in registry.get_checks():
        name = getattr(check, "__name__", type(check).__name__)
        # Ours would import the handlers of every queue, also those that this worker doesn't serve.
        is_ours = check.__module__.startswith("django_nobroker.")
        if is_ours or Tags.database in check.tags:
            continue
        with warning_of_errors(f"The system check {check.__module__}.{name} has failed"):
            check(app_configs=None, databases=[])


@contextmanager
def without_fixup(*methods: str) -> Iterator[None]:
    """Skip methods of Celery's Django integration in the block."""
    originals = {name: getattr(DjangoWorkerFixup, name) for name in methods}
    for name in methods:
        setattr(DjangoWorkerFixup, name, lambda self: self)
    try:
        yield
    finally:
        for name, method in originals.items():
            setattr(DjangoWorkerFixup, name, method)


def get_task(name: str) -> Task:
    """Return a registered task, or raise UnknownTask. The name is never imported."""
    try:
        task = app_with_tasks().tasks.get(name)
    except (Exception, SystemExit) as error:
        raise UnknownTask(f"Celery tasks cannot be loaded: {Failure.of(error).message}") from error
    if task is None:
        raise UnknownTask(
            f"The Celery task {name:.200} is not registered in this process. Add its module to "
            "Celery's imports setting."
        )
    return task


@cache
def setting(app: Celery, name: str) -> Any:
    """Return a setting that every job reads. Celery's own lookup is slow."""
    return app.conf[name]


def source_of(app: Celery, name: str) -> str | None:
    """Return the name under which the project has set a setting, or None if it has its default."""
    spellings = (_with_namespace(app, name), name, _TO_OLD_KEY.get(name, name))
    # The last mapping holds Celery's defaults.
    mappings = app.conf.maps[:-1]
    return next((key for values in mappings for key in spellings if key in values), None)


def spelling_of(app: Celery, name: str) -> str:
    """Return the name of a setting as this application reads it."""
    variable = f"CELERY_{name.upper()}"
    if name in ("broker_url", "broker_write_url", "result_backend") and os.environ.get(variable):
        return f"the environment variable {variable}"
    source = source_of(app, name)
    if source in app.conf.changes:
        return f"app.conf.{name}"
    if source or app.namespace:
        return source or _with_namespace(app, name)
    # Django's settings are upper case, which Celery reads as the names of version 3.
    return str(_TO_OLD_KEY.get(name, name)) if "INSTALLED_APPS" in app.conf else name


def _with_namespace(app: Celery, name: str) -> str:
    prefix = app.namespace and app.namespace.rstrip("_")
    if not prefix:
        return name
    return f"{prefix}_{name.upper() if prefix.isupper() else name}"


def is_serial() -> bool:
    """Return whether a process runs one task at a time: prefork tasks keep state on `self`."""
    return bool(setting(get_app(), "worker_pool") != "threads")


def is_bridged(app: Celery) -> bool:
    """Return whether an application publishes to the database, rather than to a broker."""
    return str(app.conf.broker_write_url).startswith("nobroker://")


def route_of(app: Celery, call: Mapping[str, Any]) -> dict[str, Any]:
    """Return the routing options of a signature or an entry of `beat_schedule`."""
    task, given = app.tasks.get(call["task"]), call.get("options") or {}
    options = {name: given.get(name) or getattr(task, name, None) for name in ROUTING}
    options = {name: value for name, value in options.items() if value}
    args, kwargs = call.get("args", ()), call.get("kwargs")
    route = app.amqp.router.route(options, call["task"], args, kwargs, task)
    return {name: route[name] for name in ROUTING if route.get(name)}


def queue_of(app: Celery, call: Mapping[str, Any]) -> str:
    """Return the queue that Celery routes a signature or an entry of `beat_schedule` to."""
    return str(route_of(app, call).get("queue", app.amqp.default_queue).name)


def named_queues(app: Celery) -> set[str]:
    """Return the queues that the settings and the tasks name. This calls no router."""
    named = [app.conf.task_default_queue, *app.amqp.queues]
    named += [getattr(task, "queue", None) for task in app.tasks.values()]
    routes = [
        entry.get("options") for entry in app.conf.beat_schedule.values() if type(entry) is dict
    ]
    for router in app.amqp.routes:
        routes += [*getattr(router, "map", {}).values(), *getattr(router, "patterns", {}).values()]
    named += [route.get("queue") if isinstance(route, Mapping) else route for route in routes]
    return {str(getattr(queue, "name", queue)) for queue in named if queue}


def known_queues(app: Celery) -> set[str]:
    """Return the named queues, and those that routers choose for a call without arguments."""
    queues = named_queues(app)
    for name in app.tasks:
        # A router may need the arguments.
        with suppress(Exception):
            queues.add(queue_of(app, {"task": name}))
    return queues


@cache
def acks_early(task: Task) -> bool:
    """Return whether a task sets `acks_late=False` itself, rather than by Celery's default."""
    classes = [cls for cls in type(task).__mro__ if cls is not Task]
    # Task.bind() adds `__bound__` to a class, followed by the defaults.
    declared = [takewhile(lambda name: name != "__bound__", vars(cls)) for cls in classes]
    declared += resolve_all(task.app.annotations, task)
    return task.acks_late is False and any("acks_late" in names for names in declared)
