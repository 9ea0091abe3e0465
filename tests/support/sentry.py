"""A local server that receives Sentry's events."""

import gzip
import json
import logging
import os
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

# The default integrations patch Django and threading for all later tests. So they are on only in
# the process that `DefaultIntegrationsTests` starts.
HAS_DEFAULTS = "NOBROKER_TEST_SENTRY_DEFAULTS" in os.environ


class Server(BaseHTTPRequestHandler):
    """Keeps the items of each envelope, by their type."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        lines = [json.loads(line) for line in body.splitlines() if line]
        self.server.items += zip(lines[1::2], lines[2::2], strict=True)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *args):
        pass


@contextmanager
def receiver():
    """Run a server here. It has a `dsn`, and the `items` that it gets."""
    with HTTPServer(("127.0.0.1", 0), Server) as http:
        http.items = []
        http.dsn = f"http://key@127.0.0.1:{http.server_port}/1"
        thread = threading.Thread(target=http.serve_forever, args=[0.01])
        thread.start()
        try:
            yield http
        finally:
            http.shutdown()
            thread.join()


@contextmanager
def server():
    """Set Sentry up for a server that runs here; return the items that it gets."""
    with receiver() as http:
        sentry_sdk.init(
            dsn=http.dsn,
            traces_sample_rate=1.0,
            default_integrations=HAS_DEFAULTS,
            integrations=[DedupeIntegration(), LoggingIntegration(event_level=logging.ERROR)],
        )
        try:
            yield http.items
        finally:
            sentry_sdk.flush(10)
            sentry_sdk.get_client().close()
            sentry_sdk.get_global_scope().set_client(None)


@contextmanager
def envelopes(**options):
    """Set Sentry up to report warnings too; return the text of all that it sends."""
    sent = []

    class Transport(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            sent.append(envelope.serialize().decode())

    sentry_sdk.init(
        transport=Transport(),
        traces_sample_rate=1.0,
        default_integrations=HAS_DEFAULTS,
        integrations=[DedupeIntegration(), LoggingIntegration(event_level=logging.WARNING)],
        **options,
    )
    try:
        yield sent
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)


def events(items):
    """Return the errors that Sentry was sent."""
    return [item for head, item in items if head["type"] == "event"]
