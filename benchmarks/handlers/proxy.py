"""A local TCP proxy that adds a millisecond to each round trip, as a network would."""

import os
import socket
import threading
import time
from contextlib import contextmanager, suppress

DELAY = 0.001


@contextmanager
def delayed(prefix, default_port):
    """Proxy the server at <prefix>_HOST and <prefix>_PORT; yield the variables for its clients."""
    host, port = f"{prefix}_HOST", f"{prefix}_PORT"
    target = os.environ.get(host, "127.0.0.1"), int(os.environ.get(port, default_port))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=_accept, args=(listener, target), daemon=True).start()
        yield {host: "127.0.0.1", port: str(listener.getsockname()[1])}


def _accept(listener, target):
    with suppress(OSError):
        while True:
            client, _ = listener.accept()
            server = socket.create_connection(target)
            for args in ((client, server, DELAY), (server, client, 0)):
                threading.Thread(target=_forward, args=args, daemon=True).start()


def _forward(source, sink, delay):
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            if delay:
                time.sleep(delay)
            sink.sendall(data)
    # Also if the source was reset, as by a kill.
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
