"""The `nobroker://` transport: each task message becomes a job, in the caller's transaction."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from types import SimpleNamespace
from typing import Any, NoReturn

from celery.utils.time import maybe_iso8601, maybe_make_aware, rate
from django.db import DatabaseError, connections
from kombu import serialization
from kombu.transport import virtual

from .. import conf, sql, transitions
from ..exceptions import QueueError
from ..gates import Gates, Rate
from ..models import Job, JobQuerySet, State
from ..transitions.enqueue import EnqueueOptions
from . import chords, control, messages
from .app import acks_early, get_app


class Channel(virtual.Channel):
    """Publishes messages. Workers claim the jobs themselves, so nothing can be consumed."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Health checks written for Redis call channel.client.llen(queue).
        self.client = SimpleNamespace(llen=_length)

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> None:
        if "task" in message["headers"]:
            payload = messages.to_payload(message, exchange, routing_key)
            for queue in self._queues(exchange, routing_key):
                _call(transitions.enqueue, sql.database(None), payload, _terms(queue, message))
        elif exchange.endswith(".pidbox"):
            # This process has just serialized the command, so even pickle is safe.
            content = (message[key] for key in ("body", "content-type", "content-encoding"))
            _call(control.execute, serialization.loads(*content, accept=[message["content-type"]]))
        elif exchange != get_app().conf.event_exchange:  # A system check warns about events.
            raise NotImplementedError(
                "nobroker:// only supports Celery tasks that use task_protocol 2."
            )

    def _queues(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # A broker would know these bindings from its workers.
        for queue in list(get_app().amqp.queues.values()):
            queue(self).declare()
        if self.typeof(exchange).type == "fanout":
            raise NotImplementedError(f"nobroker:// cannot broadcast to the exchange {exchange!r}.")
        if queues := self._lookup(exchange, routing_key):
            return sorted(queues)
        raise QueueError(
            f"No queue is bound to the exchange {exchange!r} with the routing key "
            f"{routing_key!r}; add one to Celery's task_queues."
        )

    def queue_declare(self, queue: str = "", passive: bool = False, **kwargs: Any) -> Any:
        # Monitors declare a queue passively to read its length.
        declared = super().queue_declare(queue, **kwargs)
        return declared._replace(message_count=_length(queue)) if passive else declared

    def _purge(self, queue: str) -> int:
        return transitions.cancel(_waiting(queue))

    def basic_consume(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise NotImplementedError("Celery cannot consume nobroker://; run manage.py nobroker_work.")

    basic_get = basic_consume


class Transport(virtual.Transport):
    """Has no connection of its own: it uses Django's."""

    Channel = Channel
    driver_type = driver_name = "nobroker"
    # Without this, Kombu warns that the URL has no host.
    default_connection_params: dict[str, Any] = {}


def _waiting(queue: str) -> JobQuerySet:
    jobs = Job.objects.using(sql.database(None))
    return jobs.filter(queue=queue, state=State.READY, backend=messages.BACKEND)


def _length(queue: str) -> int:
    try:
        return _waiting(queue).count()
    except DatabaseError as error:
        # Callers expect this error when a broker is down. They may run before `migrate`.
        raise ConnectionError(f"The jobs in queue {queue} cannot be read: {error}") from error


def _terms(queue: str, message: dict[str, Any]) -> EnqueueOptions:
    headers = message["headers"]
    name, eta = headers["task"], headers.get("eta")
    limits = [float(limit or 0) for limit in headers.get("timelimit") or ()]
    is_join = name == chords.JOIN and not headers.get("retries")
    task, attempts = get_app().tasks.get(name), conf.current().options(queue).max_attempts
    return EnqueueOptions(
        queue=conf.checked_queue_name(queue),
        task=name,
        backend=messages.BACKEND,
        subject=messages.subject(headers["id"]),
        job_id=headers["id"] if is_join else None,
        priority=message["properties"].get("priority") or 0,
        run_after=maybe_make_aware(maybe_iso8601(eta), get_app().timezone) if eta else None,
        max_attempts=1 if task and acks_early(task) else attempts,
        gates=_gates(name),
        # A worker needs them before it loads the payload.
        system_metadata={"time_limits": limits} if any(limits) else None,
    )


def _gates(name: str) -> Gates | None:
    """Return the `rate_limit` of a task. As in Celery, "60/m" is one per second, not a burst."""
    app = get_app()
    task = app.tasks.get(name)
    per_second = rate(task.rate_limit if task else app.conf.task_default_rate_limit)
    if not per_second or app.conf.worker_disable_rate_limits:
        return None
    count = math.ceil(per_second)
    return Gates(rate=Rate(count, per=count / per_second, key=f"celery:{name}"))


def _call(function: Callable[..., object], *args: Any) -> None:
    """Call a function that queries the database, which Django forbids in an event loop's thread."""
    if not _in_event_loop():
        function(*args)
        return
    with ThreadPoolExecutor(1) as thread:
        try:
            thread.submit(copy_context().run, function, *args).result()
        finally:
            thread.submit(connections.close_all)


def _in_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False
