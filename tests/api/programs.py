"""A web server and workers, for tests that start processes."""

import http.client
import json
import sys
import time
from contextlib import closing
from datetime import datetime

from django.conf import settings
from django.core.servers.basehttp import WSGIServer, run
from django.core.wsgi import get_wsgi_application

from tests.concurrency.programs.scene import mark

LEASE = 2


class Server(WSGIServer):
    # The test keeps the port bound while the server restarts.
    allow_reuse_port = True


def serve(port):
    """Serve the API as runserver does."""
    settings.ROOT_URLCONF = "tests.api.urls"
    settings.ALLOWED_HOSTS = ["127.0.0.1"]
    options = {"threading": True, "server_cls": Server, "on_bind": print}
    run("127.0.0.1", port, get_wsgi_application(), **options)


def post(server, path, **body):
    server.request("POST", f"/jobs/v1/{path}", json.dumps(body), {"Authorization": "Bearer all"})
    response = server.getresponse()
    mark("statuses", response.status)
    return response.status, response.read()


def work(port):
    """ClaimRequest and acknowledge jobs over HTTP, and record each lease."""
    while True:
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", port)) as server:
                status, body = post(server, "claim", queue="images", lease=LEASE, wait=1)
                if status == 200 and body:
                    job = json.loads(body)
                    until = datetime.fromisoformat(job["lease_until"]).timestamp()
                    mark("leases", f"{job['id']} {until - LEASE} {until} http")
                    post(server, f"jobs/{job['id']}/ack", token=job["token"])
        except (OSError, http.client.HTTPException):
            time.sleep(0.05)


def handle(job):
    """Record a lease of nobroker_work, and leave most jobs to the others."""
    mark(
        "leases", f"{job.id} {job.leased_at.timestamp()} {job.lease_expires_at.timestamp()} django"
    )
    time.sleep(0.05)


if __name__ == "__main__":
    {"serve": serve, "work": work}[sys.argv[1]](int(sys.argv[2]))
