"""Converts between Celery messages and payloads.

JSON arguments are stored as those of a Django task, so that the admin can show, mask and edit them.
Anything else that contains arguments is stored under the key that is always masked.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Any

from celery.app.task import Context
from celery.worker.request import Request
from django.utils.encoding import force_bytes
from kombu import Message
from kombu.exceptions import ContentDisallowed
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from ..exceptions import SerializationError
from ..integrations import adapters
from ..models import Job
from ..values import payloads
from ..values.masks import OPAQUE
from .app import get_app, get_task

BACKEND = f"{adapters.PREFIX}celery"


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
    opaque = {name: headers.pop(name, None) for name in ("argsrepr", "kwargsrepr")}
    body = force_bytes(message["body"])
    if message["content-type"] == "application/json" and not headers.get("compression"):
        # Kombu also writes NaN, which is not JSON.
        with suppress(ValueError):
            args, kwargs, opaque["canvas"] = payloads.decode(body.decode())
            return {"args": args, "kwargs": kwargs, "celery": envelope, OPAQUE: opaque}
    return {"celery": envelope, OPAQUE: {**opaque, "body": b64encode(body).decode()}}


def to_request(job: Job) -> Request:
    """Return a job as a Celery worker's request; raise SerializationError or UnknownTask."""
    task, payload = get_task(job.task), job.payload
    try:
        message = _to_message(job, payload)
        args, kwargs, canvas = message.payload
        if not isinstance(args, list | tuple) or not isinstance(kwargs, dict):
            raise TypeError("args must be a list and kwargs a dictionary")
        request = Request(message, app=get_app(), task=task)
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


def to_context(job: Job) -> Context:
    """Return what is known of a request without its task, and without unpickling anything."""
    context = Context(id=(job.subject or "").partition(":")[2], task=job.task, delivery_info={})
    with suppress(Exception):  # The payload may be broken.
        context.update(job.payload["celery"]["headers"])
        if is_json(job):
            context.args, context.kwargs, canvas = _to_message(job, job.payload).payload
            context.update(canvas)
    return context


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
        properties=properties,
        delivery_info={
            "exchange": exchange,
            "routing_key": routing_key,
            "redelivered": job.attempts > 1,
        },
        accept=prepare_accept_content(get_app().conf.accept_content),
    )
