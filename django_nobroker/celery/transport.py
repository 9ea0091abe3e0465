"""The `nobroker://` transport: each task message becomes a job, in the caller's transaction."""

from __future__ import annotations

import json
import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from celery.utils.time import maybe_iso8601, maybe_make_aware, rate
from django.db import DatabaseError, connections
from django.utils.encoding import force_bytes
from kombu import Producer, serialization
from kombu.transport import virtual

from .. import conf, sql, transitions
from ..exceptions import QueueError, SerializationError
from ..gates import Gates, Rate
from ..models import Job, JobQuerySet, State
from ..models.tickets import TASK_TICKETS, Ticket
from ..transitions.enqueue_options import EnqueueOptions
from ..values import metadata
from . import CANNOT_CONSUME, chords, control, messages, outbox
from .app import acks_early, get_app
from .connections import NEVER, retrying

MAILBOX = ".pidbox"


class _Replies(threading.local):
    """The replies to this thread's last command. It reads them on another channel."""

    def __init__(self) -> None:
        self.waiting: deque[Any] = deque()
        self.receive: Callable[[Any], None] | None = None


_replies = _Replies()


class _Declared(virtual.base.queue_declare_ok_t):
    """The reply to a declaration, which counts the jobs only if its attribute is read."""

    message_count = property(lambda self: _length(self.queue))


class Channel(virtual.Channel):
    """Publishes messages. Workers claim the jobs themselves, so no task can be consumed."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.client = _RedisReader()

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **kwargs: Any
    ) -> None:
        if "task" in message["headers"]:
            policy = message["properties"].pop(messages.RETRY_POLICY, NEVER)
            payload = messages.to_payload(message, exchange, routing_key)
            for queue in self._queues(exchange, routing_key):
                outbox.publish(payload, _options(queue, message), policy)
        elif exchange.endswith(MAILBOX) and "ticket" in message["headers"]:
            self._inplace_augment_message(message, exchange, routing_key)
            _replies.waiting.append(message)
        elif exchange.endswith(MAILBOX):
            self._command(message)
        elif exchange != get_app().conf.event_exchange:  # A system check warns about events.
            raise NotImplementedError(
                "nobroker:// only supports Celery tasks that use task_protocol 2."
            )

    def _command(self, message: dict[str, Any]) -> None:
        # This process has just serialized the command, so even pickle is safe.
        content = [message[key] for key in ("body", "content-type", "content-encoding")]
        command = serialization.loads(*content, accept=[message["content-type"]])
        _replies.waiting.clear()
        for reply in outbox.call(_execute, command):
            Producer(self, auto_declare=False).publish(
                reply,
                **command["reply_to"],
                headers={"ticket": command["ticket"]},
                serializer=serialization.registry.type_to_name[message["content-type"]],
            )

    def _queues(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # A broker would know these bindings from its workers.
        for queue in list(get_app().amqp.queues.values()):
            queue(self).declare()
        kind = self.typeof(exchange).type
        if kind == "fanout":
            raise NotImplementedError(f"nobroker:// cannot broadcast to the exchange {exchange!r}.")
        if kind == "topic":
            words, table = routing_key.split("."), self.get_table(exchange)
            queues = {queue for key, _, queue in table if _matches(key.split("."), words)}
        else:
            queues = self._lookup(exchange, routing_key)
        if queues:
            return sorted(queues)
        raise QueueError(
            f"No queue is bound to the exchange {exchange!r} with the routing key "
            f"{routing_key!r}; add one to Celery's task_queues."
        )

    def queue_declare(self, queue: str = "", passive: bool = False, **kwargs: Any) -> Any:
        declared = super().queue_declare(queue, **kwargs)
        # Monitors read the length. Publishers, whose Kombu Queue passes `nowait`, must not count.
        if passive or "nowait" not in kwargs:
            return declared._replace(message_count=_length(queue))
        return _Declared(*declared)

    def _purge(self, queue: str) -> int:
        return 0 if queue.endswith(MAILBOX) else outbox.call(transitions.cancel, _waiting(queue))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], None], *args: Any, **kwargs: Any
    ) -> None:
        if not (queue.endswith(MAILBOX) and ".reply." in queue):
            raise NotImplementedError(CANNOT_CONSUME)
        _replies.receive = lambda raw: callback(self.Message(raw, channel=self))

    def basic_get(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise NotImplementedError(CANNOT_CONSUME)


class Transport(virtual.Transport):
    """Has no connection of its own: it uses Django's."""

    Channel = Channel
    driver_type = driver_name = "nobroker"
    # Without this, Kombu warns that the URL has no host.
    default_connection_params: dict[str, Any] = {}

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one reply. All of them are known already, so there is nothing to wait for."""
        if not (_replies.waiting and _replies.receive):
            raise TimeoutError
        _replies.receive(_replies.waiting.popleft())


def _execute(command: dict[str, Any]) -> list[dict[str, Any]]:
    # Health checks ping from an executor's thread, where Django never replaces a broken connection.
    connection = connections[sql.database(None)]
    was_closed = connection.connection is None
    try:
        return retrying(partial(control.execute, command))
    finally:
        if was_closed:
            connection.close()


def _matches(pattern: Sequence[str], words: Sequence[str]) -> bool:
    """Match a topic as AMQP does: * is one word, and # any number. Kombu's rules differ."""
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(_matches(pattern[1:], words[skip:]) for skip in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and _matches(pattern[1:], words[1:])


def _waiting(queue: str) -> JobQuerySet:
    jobs = Job.objects.using(sql.database(None))
    return jobs.filter(queue=queue, state=State.READY, backend=messages.BACKEND)


def _read(queue: str, query: Callable[[], Any]) -> Any:
    try:
        return outbox.call(query)
    except DatabaseError as error:
        # Callers expect this error when a broker is down. They may run before `migrate`.
        raise ConnectionError(f"The jobs in queue {queue} cannot be read: {error}") from error


def _length(queue: str) -> int:
    return int(_read(queue, _waiting(queue).count))


class _RedisReader:
    """The commands that read a list, for code that expects Redis behind `channel.client`."""

    def llen(self, name: str) -> int:
        return _length(name)

    def exists(self, *names: str) -> int:
        return sum(_read(name, _waiting(name).exists) for name in names)

    def lindex(self, name: str, index: int) -> bytes | None:
        return next(iter(self.lrange(name, index, index)), None)

    def lpos(self, name: str, value: bytes | str) -> int | None:
        raw, wanted = self.lrange(name, 0, -1), force_bytes(value)
        return raw.index(wanted) if wanted in raw else None

    def lrange(self, name: str, start: int, end: int) -> list[bytes]:
        """Return waiting messages as Redis stores them, the newest first."""
        jobs = _waiting(name).order_by("-pk")
        if max(start, end) < 0:
            found = _read(name, lambda: list(jobs.reverse()[:-start])[::-1])
        else:
            found = _read(name, lambda: list(jobs[: end + 1] if min(start, end) >= 0 else jobs))
        raw = []
        for job in found[start : end + 1 or None]:
            with suppress(SerializationError, LookupError, TypeError):
                raw.append(json.dumps(messages.to_redis(job)).encode())
        return raw


def _options(queue: str, message: dict[str, Any]) -> EnqueueOptions:
    headers = message["headers"]
    name, eta = headers["task"], headers.get("eta")
    limits = [float(limit or 0) for limit in headers.get("timelimit") or ()]
    is_join = name == chords.JOIN and not headers.get("retries")
    # The worker applies the options of a task that this process has not imported.
    task, attempts = get_app().tasks.get(name), conf.current().options(queue).max_attempts
    return EnqueueOptions(
        queue=conf.checked_queue_name(queue),
        task=name,
        backend=messages.BACKEND,
        subject=messages.subject(headers["id"]),
        job_id=headers["id"] if is_join else None,
        has_own_key=True,
        # Otherwise a chord's callback would wait behind a backlog twice.
        priority=100 if is_join else _clamped(message["properties"].get("priority") or 0),
        run_after=maybe_make_aware(maybe_iso8601(eta), get_app().timezone) if eta else None,
        max_attempts=1 if task and acks_early(task) else attempts,
        gates=_gates(name),
        # A worker needs them before it loads the payload.
        system_metadata={metadata.TIME_LIMITS: limits} if any(limits) else None,
    )


def _clamped(priority: Any) -> Any:
    # Celery's priorities go up to 255. Other types raise an error later.
    return max(-100, min(priority, 100)) if isinstance(priority, int) else priority


def with_rate_limit(job: Job) -> outbox.Message | None:
    """Return a copy of a job with its task's `rate_limit`, or None if it needs none."""
    if (gates := _gates(job.task)) is None or _has_own_gates(job):
        return None
    options = EnqueueOptions(
        queue=job.queue,
        task=job.task,
        backend=job.backend,
        subject=job.subject,
        priority=job.priority,
        max_attempts=job.max_attempts,
        gates=gates,
        metadata=job.metadata,
        system_metadata=job.system_metadata,
    )
    return outbox.Message(job.payload_text, options)


def _has_own_gates(job: Job) -> bool:
    """Return whether a job has gates apart from the one that pauses or throttles its task."""
    if not job.gated or any(not ticket.is_for_task for ticket in job.slot_tickets or ()):
        return bool(job.gated)
    tickets = Ticket.objects.using(job._state.db).filter(job=job.pk)
    return tickets.exclude(TASK_TICKETS).exclude(kind=Ticket.Kind.EVENT).exists()


def _gates(name: str) -> Gates | None:
    """Return the `rate_limit` of a task. As in Celery, "60/m" is one per second, not a burst."""
    app = get_app()
    per_second = rate(getattr(app.tasks.get(name), "rate_limit", None))
    if not per_second or app.conf.worker_disable_rate_limits or name == chords.JOIN:
        return None
    count = math.ceil(per_second)
    return Gates(rate=Rate(count, per=count / per_second, key=f"celery:{name}"))
