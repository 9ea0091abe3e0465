"""Long polls, under WSGI and ASGI.

The claims that wait for the same queue take turns to poll, so the load on the database does not
grow with their number. A job that cannot be delivered is released without using up an attempt.
"""

from __future__ import annotations

import asyncio
import random
import select
import socket
import threading
import time
from collections.abc import Awaitable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import Error, connections
from django.http import HttpRequest, HttpResponse, JsonResponse

from .. import sql
from ..conf import APIClient
from ..db.clock import monotonic
from ..exceptions import LeaseLost
from ..models import Job
from . import serializers
from .endpoints import NO_STORE
from .tokens import make_token
from .workers import DEFAULT_LEASE, RemoteWorker, remote_worker

MAX_WAIT = 30.0
# A waiting claim checks whether it is its turn after at most this many seconds.
TICK = 0.1

# Under ASGI, each request has a thread with its own connection. At most four claims use theirs at
# once, for their first poll. Later polls share one thread, which stays connected while any claim
# waits.
_first_tries = threading.BoundedSemaphore(4)
_poller = ThreadPoolExecutor(1, thread_name_prefix="nobroker-api")
_waiting: set[ClaimRequest] = set()


class JobResponse(JsonResponse):
    """The response with a claimed job. It releases the job if a WSGI server fails to send it."""

    def __init__(self, worker: RemoteWorker, job: Job) -> None:
        super().__init__(
            serializers.claimed_job(job, make_token(worker.client, job)), headers=NO_STORE
        )
        self._worker = worker
        self._job = job
        self._is_sending = False

    def __iter__(self) -> Iterator[bytes]:
        self._is_sending = True
        yield from super().__iter__()
        self._is_sending = False

    def close(self) -> None:
        if self._is_sending:
            self.release()
        super().close()

    def release(self) -> None:
        """Put the job back. If that fails, its lease expires."""
        with suppress(LeaseLost, Error):
            self._worker.release(self._job)


class ClaimRequest:
    """One request for a job."""

    def __init__(
        self, client: APIClient, queue: str, lease: float = DEFAULT_LEASE, wait: float = 0.0
    ) -> None:
        self.worker = remote_worker(client.name, queue)
        self.lease = lease
        self.deadline = monotonic() + min(wait, MAX_WAIT)

    def wait(self, request: HttpRequest) -> HttpResponse:
        """Wait for a job on this thread."""
        # The client may have given up while its request was queued in the server.
        if not has_disconnected(request) and (response := self._try()):
            return response
        for seconds in self._pauses():
            # Otherwise a few waiting claims would exhaust the pool of the whole site.
            _close_connections(only_pooled=True)
            time.sleep(seconds)
            if has_disconnected(request):
                break
            if self.worker.polls.allows() and (response := self._try()):
                return response
        return HttpResponse(status=204, headers=NO_STORE)

    async def async_wait(self) -> HttpResponse:
        """Wait for a job without a database connection."""
        if response := await _deliver(sync_to_async(self._first_try)()):
            return response
        poll = sync_to_async(self._poll, thread_sensitive=False, executor=_poller)
        _waiting.add(self)
        try:
            for seconds in self._pauses():
                await asyncio.sleep(seconds)
                if self.worker.polls.allows() and (response := await _deliver(poll())):
                    return response
        finally:
            _waiting.remove(self)
            if not _waiting:
                _poller.submit(connections.close_all)
        return HttpResponse(status=204, headers=NO_STORE)

    def _pauses(self) -> Iterator[float]:
        while (left := self.deadline - monotonic()) > 0:
            # Random, so that claims that began together do not wake together.
            yield min(left, random.uniform(TICK / 2, TICK))

    def _try(self) -> JobResponse | None:
        job = self.worker.claim(self.lease)
        return None if job is None else JobResponse(self.worker, job)

    def _first_try(self) -> JobResponse | None:
        with _first_tries:
            try:
                return self._try()
            finally:
                _close_connections()

    def _poll(self) -> JobResponse | None:
        try:
            return self._try()
        except Error:
            # No request ends on this thread, so Django would never replace a broken connection.
            connections.close_all()
            raise


async def _deliver(claiming: Awaitable[JobResponse | None]) -> JobResponse | None:
    """Await a try. Django cancels the view if the client disconnects: then release the job."""
    task = asyncio.ensure_future(claiming)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        if response := await task:
            await sync_to_async(response.release)()
        raise


def _close_connections(*, only_pooled: bool = False) -> None:
    """Close this thread's connections, except those in a transaction, such as a test's."""
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block and (not only_pooled or sql.pool_size(connection)):
            connection.close()


def has_disconnected(request: HttpRequest) -> bool:
    """Return whether the client is known to be gone. WSGI has no way to ask, but gunicorn does."""
    client = request.META.get("gunicorn.socket")
    if client is None:
        return False
    try:
        is_readable = select.select([client], [], [], 0)[0]
        return bool(is_readable) and not client.recv(1, socket.MSG_PEEK)
    except ValueError:
        # A TLS socket cannot peek.
        return False
    except OSError:
        return True
