"""Mocks of customers' webhook endpoints, which check each signature with `standardwebhooks`."""

import json
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from standardwebhooks import Webhook, WebhookVerificationError


@dataclass
class Request:
    """What an endpoint has received."""

    endpoint: str
    message_id: str | None
    event: Any
    is_verified: bool
    # By time.monotonic().
    arrived_at: float
    # None until the endpoint has chosen its answer.
    status: int | None = None


class Answer(NamedTuple):
    """A response. Each header and each part of the body is sent as soon as it is yielded."""

    status: int = 200
    headers: Iterable[tuple[str, str]] = ()
    body: Iterable[bytes] = ()


class Endpoints:
    """Serves on 127.0.0.1 from entry to exit of the context, with a path for each endpoint."""

    def __init__(self) -> None:
        # By the endpoint's name. One without a behavior accepts everything.
        self.secrets: dict[str, str] = {}
        self.behaviors: dict[str, Callable[[Request], Answer]] = {}
        # In the order of their arrival.
        self.requests: list[Request] = []
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.endpoints = self
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))

    def __enter__(self) -> "Endpoints":
        self._thread.start()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self._server.server_port}/{name}"

    def received(self, name: str) -> list[Request]:
        return [request for request in self.requests if request.endpoint == name]

    def accepted(self, name: str) -> list[Any]:
        """Return the events that an endpoint has answered with 200, including repeats."""
        return [request.event for request in self.received(name) if request.status == 200]

    def answer(self, name: str, headers: dict[str, str], body: bytes) -> Answer:
        """Record a request, and return the endpoint's answer."""
        request = Request(
            endpoint=name,
            message_id=headers.get("webhook-id"),
            event=json.loads(body),
            is_verified=_is_verified(self.secrets[name], headers, body),
            arrived_at=time.monotonic(),
        )
        self.requests.append(request)
        behavior = self.behaviors.get(name)
        answer = behavior(request) if behavior else Answer()
        request.status = answer.status
        return answer


def _is_verified(secret: str, headers: dict[str, str], body: bytes) -> bool:
    try:
        Webhook(secret).verify(body, headers)
    except WebhookVerificationError:
        return False
    return True


class _Server(ThreadingHTTPServer):
    request_queue_size = 128
    endpoints: Endpoints


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 60

    def do_POST(self) -> None:
        # The sender hangs up on a slow answer, and may be killed at any moment.
        with suppress(OSError):
            length = int(self.headers.get("Content-Length", 0))
            body = self.rfile.read(length)
            if body and len(body) == length:
                name = self.path.removeprefix("/")
                self._send(self.server.endpoints.answer(name, dict(self.headers), body))

    def _send(self, answer: Answer) -> None:
        self.send_response(answer.status)
        for name, value in answer.headers:
            self.send_header(name, value)
            self.flush_headers()
        self.end_headers()
        for part in answer.body:
            self.wfile.write(part)

    def log_message(self, *args: Any) -> None:
        pass
