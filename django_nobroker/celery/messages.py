"""Converts between Celery messages and payloads.

JSON arguments are stored as those of a Django task, so that the admin can show and edit them.
Anything else that contains arguments is stored under the key that is always masked.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.app.amqp import AMQP
from celery.app.task import Context
from celery.worker.request import Request
from django.utils.encoding import force_bytes
from kombu import Message
from kombu.exceptions import ContentDisallowed
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from ..exceptions import SerializationError
from ..integrations import adapters
from ..masking.masks import OPAQUE
from ..models import Job
from ..values import payloads
from .app import get_app, get_task, is_bridged, setting
from .connections import NEVER

BACKEND = f"{adapters.PREFIX}celery"
REPRS = ("argsrepr", "kwargsrepr")
# A property for the transport, which doesn't store it.
RETRY_POLICY = "nobroker_retry_policy"
# Kombu itself applies the other keys of the policy, such as `retry_errors`.
TIMES = ("max_retries", "interval_start", "interval_step", "interval_max")

_as_task_v2 = AMQP.as_task_v2


class _Given(str):
    """An `argsrepr` that the caller has passed. The one that Celery generates shows everything."""


def install() -> None:
    """Add the arguments of `apply_async()` to a message that a transport is not told of."""
    AMQP.as_task_v2 = _as_marked_task


def _as_marked_task(*args: Any, **kwargs: Any) -> Any:
    message = _as_task_v2(*args, **kwargs)
    if is_bridged(app := args[0].app):
        message.headers.update(
            {name: _Given(kwargs[name]) for name in REPRS if kwargs.get(name) is not None}
        )
        message.properties[RETRY_POLICY] = _retry_policy(app, kwargs)
    return message


def _retry_policy(app: Celery, options: dict[str, Any]) -> dict[str, Any]:
    retry = options.get("retry")
    if not (setting(app, "task_publish_retry") if retry is None else retry):
        return NEVER
    policy = {**setting(app, "task_publish_retry_policy"), **(options.get("retry_policy") or {})}
    return {name: policy[name] for name in TIMES if name in policy}


def subject(task_id: str) -> str:
    """Return the subject of all jobs with this Celery id: a call and its retries."""
    return f"celery:{task_id}"


def to_payload(message: dict[str, Any], exchange: str, routing_key: str) -> dict[str, Any]:
    """Return the payload for a message of Celery's protocol 2."""
    # Kombu's encoder keeps dates and UUIDs in headers.
    envelope = payloads.decode(json.dumps({**message, "body": None}))
    envelope["route"] = [exchange, routing_key]
    del envelope["body"]
    headers = envelope["headers"]
    opaque = {name: headers.pop(name, None) for name in REPRS}
    given = [message["headers"].get(name) for name in REPRS]
    if shown := [text for text in given if isinstance(text, _Given)]:
        envelope["shown"] = shown
    body = force_bytes(message["body"])
    if message["content-type"] == "application/json" and not headers.get("compression"):
        # Kombu also writes NaN, which is not JSON.
        with suppress(ValueError):
            args, kwargs, opaque["canvas"] = payloads.decode(body.decode())
            return {"args": args, "kwargs": kwargs, "celery": envelope, OPAQUE: opaque}
    return {"celery": envelope, OPAQUE: {**opaque, "body": b64encode(body).decode()}}


def to_request(job: Job, hostname: str | None = None) -> Request:
    """Return a job as a Celery worker's request; raise SerializationError or UnknownTask."""
    task, payload = get_task(job.task), job.payload
    try:
        message = _to_message(job, payload)
        args, kwargs, canvas = message.payload
        if not isinstance(args, list | tuple) or not isinstance(kwargs, dict):
            raise TypeError("args must be a list and kwargs a dictionary")
        request = Request(message, app=get_app(), task=task, hostname=hostname)
        request.request_dict.update(canvas or {}, is_eager=False)
    except ContentDisallowed as error:
        raise SerializationError(
            f"The serializer of {job} is not accepted: {error}. If you trust it, add it to "
            "Celery's accept_content and retry the job."
        ) from error
    except Exception as error:
        raise SerializationError(
            f"The payload of {job} is not a valid Celery message: {type(error).__name__}: {error}. "
            "Correct the payload or discard the job."
        ) from error
    return request


def to_context(job: Job, *, decode: bool = False) -> Context:
    """Return what is known of a request without its task. Only `decode` unpickles anything."""
    context = Context(id=(job.subject or "").partition(":")[2], task=job.task, delivery_info={})
    with suppress(Exception):  # The payload may be broken.
        context.update(job.payload["celery"]["headers"])
        message = _to_message(job, job.payload)
        context.update(message.headers, delivery_info=message.delivery_info)
        if decode or is_json(job):
            context.args, context.kwargs, canvas = message.payload
            context.update(canvas)
    return context


def to_redis(job: Job) -> dict[str, Any]:
    """Return a job in the form that Kombu stores in Redis."""
    message = _to_message(job, job.payload)
    properties = {"delivery_info": message.delivery_info, "body_encoding": "base64"}
    return {
        "body": b64encode(force_bytes(message.body)).decode(),
        "content-type": message.content_type,
        "content-encoding": message.content_encoding,
        "headers": {**job.payload["celery"]["headers"], "task": job.task},
        "properties": {**job.payload["celery"]["properties"], **properties},
    }


def is_json(job: Job) -> bool:
    """Return whether a job holds a message that is serialized as JSON."""
    with suppress(SerializationError, LookupError, TypeError):
        return bool(job.payload["celery"]["content-type"] == "application/json")
    return False


def _to_message(job: Job, payload: Any) -> Message:
    envelope, opaque = payload["celery"], dict(payload.get(OPAQUE, {}))
    if "body" in opaque:
        body = b64decode(opaque.pop("body"))
    else:
        body = json.dumps([payload["args"], payload["kwargs"], opaque.pop("canvas")]).encode()
    headers, properties = json.loads(json.dumps([envelope["headers"], envelope["properties"]]))
    exchange, routing_key = envelope["route"]
    return Message(
        body,
        content_type=envelope["content-type"],
        content_encoding=envelope["content-encoding"],
        headers={**headers, **opaque, "task": job.task},
        properties={**properties, "content_type": envelope["content-type"]},
        delivery_info={
            "exchange": exchange,
            "routing_key": routing_key,
            "priority": properties.get("priority"),
            "redelivered": job.attempts > 1,
        },
        accept=prepare_accept_content(get_app().conf.accept_content),
    )
