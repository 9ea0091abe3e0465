"""A local server that counts the calls it receives, and can hold back or refuse its answers."""

import asyncio
import socket
import socketserver
import threading
from collections import Counter
from contextlib import closing, suppress

from tests.support import DEADLINE


class CountingServer(socketserver.ThreadingTCPServer):
    """Answers a line with that line in upper case. Use it as a context manager."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.received = Counter()
        # How many more times a line gets no answer.
        self.failures = Counter()
        self._held = set()
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,))

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exc_info):
        self.release(*self._held)
        self.shutdown()
        self._thread.join()
        self.server_close()

    def hold(self, *lines):
        """Don't answer these lines until they are released."""
        self._held.update(lines)

    def release(self, *lines):
        with self._changed:
            self._held.difference_update(lines)
            self._changed.notify_all()

    def wait_for(self, *lines):
        """Return once each of these lines has been received."""
        with self._changed:
            has_all = self._changed.wait_for(lambda: self.received.keys() >= set(lines), DEADLINE)
        assert has_all, f"received only {self.received}"

    async def await_calls(self, *lines):
        await asyncio.to_thread(self.wait_for, *lines)

    def answer(self, line):
        with self._changed:
            self.received[line] += 1
            self._changed.notify_all()
            self._changed.wait_for(lambda: line not in self._held, DEADLINE)
            self.failures[line] -= 1
            return "" if self.failures[line] >= 0 else line.upper()

    def call(self, line):
        """Send a line and return the answer. Raises ConnectionError if there is none."""
        with socket.create_connection(self.server_address) as client, client.makefile("rb") as file:
            client.sendall(f"{line}\n".encode())
            return _checked(file.read())

    async def acall(self, line):
        reader, writer = await asyncio.open_connection(*self.server_address)
        with closing(writer):
            writer.write(f"{line}\n".encode())
            return _checked(await reader.read())


def _checked(answer):
    if not answer:
        raise ConnectionError("The server is overloaded.")
    return answer.decode()


class _Handler(socketserver.StreamRequestHandler):
    def handle(self):
        # A cancelled client hangs up.
        with suppress(ConnectionError):
            if line := self.rfile.readline().decode().strip():
                self.wfile.write(self.server.answer(line).encode())
