"""A handler whose module sets things up at import, which --preload does in the parent."""

import atexit
import socket
import tempfile
import threading
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from . import scene

certificate = tempfile.NamedTemporaryFile(dir=scene.path(""))  # noqa: SIM115
atexit.register(certificate.close)
atexit.register(scene.mark, "parent's atexit")

if scene.path("careless").exists():
    server = socket.create_server(("127.0.0.1", 0))
    client = socket.create_connection(server.getsockname())
    scene.mark("port", server.getsockname()[1])
    pool = ProcessPoolExecutor(1, get_context("fork"))
    for close in (server.close, client.close, pool.shutdown):
        atexit.register(close)
    for name in ("refresher", "OtelBatchSpanProcessor"):
        threading.Thread(target=threading.Event().wait, name=name, daemon=True).start()

if scene.path("slow").exists():
    scene.mark("importing")
    scene.wait("never")


def read_certificate(job):
    open(certificate.name).close()
    atexit.register(scene.mark, "child's atexit")
