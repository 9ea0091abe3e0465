"""Makes the commands of the `celery` program work with nobroker://, or say what replaces them.

Most of them never set up Django, so they don't know the transport. Celery imports this module
through the entry point `celery.commands`, before it loads the application. For an application with
another broker, every command runs unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from celery.bin import amqp, call, control, events, graph, migrate, purge, result, worker
from celery.bin.list import list_

from ..exceptions import NobrokerError
from . import CANNOT_CONSUME

NO_BROKER = "nobroker:// has no broker to ask. Use the admin or manage.py nobroker_stats."
REFUSED = {
    worker.worker: CANNOT_CONSUME,
    events.events: "nobroker:// sends no events. Use the admin or manage.py nobroker_stats.",
    amqp.amqp: NO_BROKER,
    list_: NO_BROKER,
}
# The other commands set up Django themselves, or don't use the broker.
NEED_DJANGO = (
    *(call.call, purge.purge, result.result, migrate.migrate),
    *(control.status, control.inspect, control.control, graph.workers),
)


def _wrap(command: Any) -> Callable[..., Any]:
    callback = command.callback

    @wraps(callback)
    def run(*args: Any, **kwargs: Any) -> Any:
        # `amqp` replaces the context's object, so ask the root.
        conf = click.get_current_context().find_root().obj.app.conf
        url = conf.broker_read_url if command in REFUSED else conf.broker_write_url
        if not str(url).startswith("nobroker://"):
            return callback(*args, **kwargs)
        if command in REFUSED:
            raise click.ClickException(REFUSED[command])
        return _run_with_django(callback, *args, **kwargs)

    return run


def _run_with_django(callback: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    import django
    from django.apps import apps
    from django.core.exceptions import ImproperlyConfigured
    from django.db import Error

    try:
        if not apps.ready:
            django.setup()
        from .app import get_app

        get_app()
        return callback(*args, **kwargs)
    except (ImproperlyConfigured, NobrokerError, NotImplementedError) as error:
        raise click.ClickException(str(error)) from error
    except Error as error:
        hint = "Check DATABASES, and run manage.py migrate."
        raise click.ClickException(f"The job tables cannot be used: {error}\n{hint}") from error


for _command in (*REFUSED, *NEED_DJANGO):
    _command.callback = _wrap(_command)

# The entry point must name a command. This is Celery's own, so none is added.
command = worker.worker
