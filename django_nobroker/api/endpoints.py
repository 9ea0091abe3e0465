"""Shared route behavior: authentication, permissions, validation and JSON errors.

A handler is called only if the client has the route's permission and may use the named queue.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from django.core.exceptions import SuspiciousOperation
from django.db import DataError, Error
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.crypto import constant_time_compare

from .. import conf
from ..conf import APIClient
from ..exceptions import JobNotFound, LeaseLost, NobrokerError, QueueError
from .fields import JOB_ID, Field, clean, parse_body

logger = logging.getLogger("django_nobroker")

NO_STORE = {"Cache-Control": "no-store"}
# The exceptions that `error_response` answers.
ERRORS = (NobrokerError, Error, SuspiciousOperation)


class Refused(NobrokerError):
    """An error that is answered with a particular status and headers."""

    def __init__(self, status: int, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


@dataclass(frozen=True)
class Endpoint:
    """One method of one route."""

    handler: Callable[..., HttpResponse]
    method: str
    path: str
    # The entry of ALLOW that a client needs. None: no token is required.
    right: str | None
    # The name of a schema in `openapi` for each status. That module adds the common errors.
    returns: Mapping[int, str | None]
    # The fields of the body for POST, of the query string otherwise.
    fields: Mapping[str, Field] = field(default_factory=dict)
    required: tuple[str, ...] = ()

    def arguments(self, request: HttpRequest, id: str | None = None) -> dict[str, Any]:
        """Return the keyword arguments for the handler; raise if the request is not allowed."""
        if self.right is None:
            return {}
        if self.method != "GET" and is_cross_origin(request):
            raise Refused(403, "Requests from web pages on other sites are not allowed.")
        client = authenticate(request)
        if self.right not in client.allow:
            raise Refused(403, f'Client {client.name} needs "{self.right}" in its ALLOW setting.')
        if self.method == "POST":
            data = parse_body(read_body(request))
        else:
            data = {name: request.GET.get(name) or None for name in self.fields}
        values = clean({"id": id}, {"id": JOB_ID}, ()) | clean(data, self.fields, self.required)
        if (queue := values.get("queue")) and queue not in client.queues:
            raise Refused(403, f'Client {client.name} needs "{queue}" in its QUEUES setting.')
        return {"client": client, **values}


class Router:
    """The endpoints of the API, by path and method."""

    def __init__(self) -> None:
        self.paths: dict[str, dict[str, Endpoint]] = {}

    def add(
        self, method: str, path: str, **options: Any
    ) -> Callable[[Callable[..., HttpResponse]], Callable[..., HttpResponse]]:
        """Return a decorator that registers a handler. See `Endpoint` for the options."""

        def register(handler: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
            self.paths.setdefault(path, {})[method] = Endpoint(handler, method, path, **options)
            return handler

        return register

    def find(self, request: HttpRequest, path: str) -> Endpoint:
        """Return the endpoint for a request's method; raise Refused if there is none."""
        if path not in self.paths:
            raise Refused(404, "No such route. The routes are listed in v1/openapi.json.")
        method = "GET" if request.method == "HEAD" else request.method
        if method not in self.paths[path]:
            allowed = ", ".join(self.paths[path])
            raise Refused(405, f"This route accepts only {allowed}.", {"Allow": allowed})
        return self.paths[path][method]


def authenticate(request: HttpRequest) -> APIClient:
    """Return the client whose bearer token the request carries."""
    scheme, _, token = request.META.get("HTTP_AUTHORIZATION", "").partition(" ")
    if scheme.lower() == "bearer":
        for client in conf.current().api_clients:
            if constant_time_compare(token.strip(), client.token):
                return client
    raise Refused(
        401,
        'Missing or invalid token. Send one from API_CLIENTS as "Authorization: Bearer <TOKEN>".',
        {"WWW-Authenticate": "Bearer"},
    )


def is_cross_origin(request: HttpRequest) -> bool:
    """Return whether a browser sent the request for a page on another origin."""
    if site := request.META.get("HTTP_SEC_FETCH_SITE"):
        return site not in {"same-origin", "none"}
    origin = request.META.get("HTTP_ORIGIN", "")
    return bool(origin) and origin.partition("://")[2] != request.get_host()


def read_body(request: HttpRequest) -> bytes:
    """Return the full body. A lost body must not be treated as `{}`, meaning all queues."""
    limit = conf.current().api_max_body
    length = str(request.META.get("CONTENT_LENGTH") or "")
    stream = request
    if not length and "HTTP_TRANSFER_ENCODING" in request.META and "wsgi.input" in request.META:
        # Under WSGI, Django treats a chunked body as empty.
        if not request.META.get("wsgi.input_terminated"):
            raise Refused(411, "This server cannot read chunked requests. Send Content-Length.")
        stream = request.META["wsgi.input"]
    try:
        body = stream.read(limit + 1)
        is_complete = len(body) >= int(length or 0)
    except (OSError, ValueError):
        body, is_complete = b"", False
    if len(body) > limit:
        raise Refused(413, f"The request body is larger than {limit:,} bytes (API_MAX_BODY).")
    if not is_complete:
        raise QueueError("The request body is incomplete.")
    return body


def respond(data: Any, status: int = 200, headers: dict[str, str] | None = None) -> HttpResponse:
    """Return a JSON response that is never cached."""
    return JsonResponse(data, status=status, headers=NO_STORE | (headers or {}))


def error_response(error: Exception) -> HttpResponse:
    """Return the response for one of ERRORS."""
    match error:
        case Refused():
            return respond({"error": str(error)}, error.status, error.headers)
        case JobNotFound():
            return respond({"error": str(error)}, 404)
        case LeaseLost():
            return respond({"error": str(error)}, 409)
        case DataError():
            return respond({"error": "The database cannot store a value in this request."}, 400)
        case Error():
            logger.warning("The HTTP API cannot use the database.", exc_info=error)
            message = f"The database is unavailable ({type(error).__name__}). Try again."
            return respond({"error": message}, 503, {"Retry-After": "1"})
    return respond({"error": str(error)}, 400)
