"""Servers for the jobs to call. Each records a request, and replies when its run is released."""

import json
import socketserver
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

from .run import Run


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def reply_to(self, key):
        run = Run(self.scene, key)
        run.mark("request")
        run.hold()
        return f"reply to {key}"

    def handle_error(self, request, address):
        # A stopped job hangs up.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, address)


class Http(BaseHTTPRequestHandler):
    """Answers any POST as Amazon SQS answers SendMessage, and keeps the connection open."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        body = json.dumps({"MessageId": self.server.reply_to(request["MessageBody"])}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass


class Memcached(socketserver.StreamRequestHandler):
    """Answers `get KEY`."""

    def handle(self):
        for line in self.rfile:
            key = line.decode().split()[1]
            value = self.server.reply_to(key)
            self.wfile.write(f"VALUE {key} 0 {len(value)}\r\n{value}\r\nEND\r\n".encode())


@contextmanager
def serving(handler, scene):
    """Run a server on a free port of the loopback address; yield its host:port."""
    with Server(("127.0.0.1", 0), handler) as server:
        server.scene = scene
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield "{}:{}".format(*server.server_address)
        finally:
            server.shutdown()
