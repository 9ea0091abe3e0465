"""The project's Celery application, and its tasks."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from itertools import takewhile
from typing import Any

from celery import Celery, Task
from celery.app.annotations import resolve_all
from celery.fixups.django import DjangoWorkerFixup
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .. import conf
from ..exceptions import UnknownTask
from ..values.failures import Failure


def get_app() -> Celery:
    """Return the application that CELERY_APP names, with its task modules imported."""
    return _load(conf.current().celery_app)


@cache
def _load(path: str | None) -> Celery:
    app = path and import_string(path)
    if not isinstance(app, Celery):
        raise ImproperlyConfigured(
            "NOBROKER['CELERY_APP'] must be the dotted path of a Celery instance, such as "
            f"'mysite.celery.app', not {path!r}."
        )
    # Celery would run the system checks, one of which calls this function, and django.setup(),
    # which resets logging and the script prefix of the current request.
    DjangoWorkerFixup.validate_models = lambda self: None
    app.loader.import_default_modules()
    app.finalize()
    return app


def get_task(name: str) -> Task:
    """Return a registered task, or raise UnknownTask. The name is never imported."""
    try:
        task = get_app().tasks.get(name)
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


def is_bridged(app: Celery) -> bool:
    """Return whether an application publishes to the database, rather than to a broker."""
    return str(app.conf.broker_write_url).startswith("nobroker://")


def queue_of(app: Celery, call: Mapping[str, Any]) -> str:
    """Return the queue that Celery routes a signature or an entry of `beat_schedule` to."""
    task = app.tasks.get(call["task"])
    queue = (call.get("options") or {}).get("queue") or getattr(task, "queue", None)
    options = {"queue": queue} if queue else {}
    args, kwargs = call.get("args", ()), call.get("kwargs")
    route = app.amqp.router.route(options, call["task"], args, kwargs, task)
    return str(route.get("queue", app.amqp.default_queue).name)


@cache
def acks_early(task: Task) -> bool:
    """Return whether a task sets `acks_late=False` itself, rather than by Celery's default."""
    classes = [cls for cls in type(task).__mro__ if cls is not Task]
    # Task.bind() adds `__bound__` to a class, followed by the defaults.
    declared = [takewhile(lambda name: name != "__bound__", vars(cls)) for cls in classes]
    declared += resolve_all(task.app.annotations, task)
    return task.acks_late is False and any("acks_late" in names for names in declared)
