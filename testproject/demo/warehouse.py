"""A warehouse that the shop announces orders to, and that fails until it is repaired.

Which calls fail depends on the order's number alone, so that every run goes the same way. Its
server is also the company directory for imports of contacts.
"""

import json
import threading
from collections import Counter
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

LARGEST_BODY = 10_000
# Every Nth request to the directory is told to come back later.
REFUSE_EVERY = 25


class Warehouse:
    """Before `repair()`, of four orders one always fails and one fails at its first call."""

    def __init__(self, port: int = 0) -> None:
        self.calls: Counter[HTTPStatus] = Counter()
        self.known: set[int] = set()
        self.lookups = 0
        self._tried: set[int] = set()
        self._repaired = False
        self._lock = threading.Lock()
        self._server = ThreadingHTTPServer(("127.0.0.1", port), _Handler)
        self._server.daemon_threads = True
        self._server.warehouse = self  # type: ignore[attr-defined]
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))

    def __enter__(self) -> "Warehouse":
        self._thread.start()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_port}/orders/"

    def repair(self) -> None:
        """Let every call from now on succeed."""
        self._repaired = True

    def announce(self, order: int) -> HTTPStatus:
        """Take an order, or not. Taking it twice is taking it once."""
        with self._lock:
            first = order not in self._tried
            self._tried.add(order)
            fails = not self._repaired and (order % 4 == 0 or (order % 4 == 2 and first))
            status = HTTPStatus.SERVICE_UNAVAILABLE if fails else HTTPStatus.OK
            self.calls[status] += 1
            if not fails:
                self.known.add(order)
        return status

    def look_up(self, email: str) -> tuple[HTTPStatus, str]:
        """Return the status and the company. Text without an @ always fails."""
        with self._lock:
            self.lookups += 1
            if self.lookups % REFUSE_EVERY == 0:
                return HTTPStatus.TOO_MANY_REQUESTS, ""
        if "@" not in email:
            return HTTPStatus.INTERNAL_SERVER_ERROR, ""
        return HTTPStatus.OK, email.rpartition("@")[2].partition(".")[0].title()


class _Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_POST(self) -> None:
        try:
            length = int(self.headers.get("Content-Length", ""))
            if not 0 <= length <= LARGEST_BODY:
                raise ValueError
            order = json.loads(self.rfile.read(length))["order"]
            if type(order) is not int:
                raise ValueError
        except (ValueError, TypeError, KeyError):
            return self._answer(HTTPStatus.BAD_REQUEST)
        return self._answer(self.server.warehouse.announce(order))  # type: ignore[attr-defined]

    def do_GET(self) -> None:
        [email, *_] = parse_qs(urlsplit(self.path).query).get("email", [""])
        status, company = self.server.warehouse.look_up(email)  # type: ignore[attr-defined]
        self._answer(status, json.dumps({"company": company}).encode())

    def _answer(self, status: HTTPStatus, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", "2")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Say nothing; the demonstration has its own words."""
