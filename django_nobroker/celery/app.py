"""The project's Celery application, and its tasks."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cache
from typing import Any

from celery import Celery, Task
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
    # Celery would run the system checks, one of which calls this function.
    os.environ["CELERY_SKIP_CHECKS"] = "1"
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
            f"The Celery task {name:.200} is not registered here; add its module to Celery's "
            "imports setting."
        )
    return task


@cache
def setting(app: Celery, name: str) -> Any:
    """Return a setting that every job reads. Celery's own lookup is slow."""
    return app.conf[name]


def is_bridged(app: Celery) -> bool:
    """Return whether an application publishes to the database, rather than to a broker."""
    return str(app.conf.broker_write_url).startswith("nobroker://")


def queue_of(app: Celery, name: str, options: Mapping[str, Any]) -> str:
    """Return the queue that Celery routes a task to, given the options of `apply_async()`."""
    task = app.tasks.get(name)
    queue = options.get("queue") or getattr(task, "queue", None)
    route = app.amqp.router.route({"queue": queue} if queue else {}, name, task_type=task)
    return str(route.get("queue", app.amqp.default_queue).name)
