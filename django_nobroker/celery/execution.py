"""Runs a job with Celery's own tracer, which calls the hooks, sends signals and stores results."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Celery, exceptions, signals, states
from celery.app import trace
from celery.result import denied_join_result
from celery.worker.request import Request
from django import db

from ..exceptions import JobTimeout, SerializationError, UnknownTask
from ..models import Job
from ..outcomes import Retry, Skip
from ..policies import Policy
from ..tasks import secrets
from . import beat, chords, control, logs, messages
from .app import get_app, get_task, queue_of, setting

# Seconds that a task without a hard time limit may run beyond its soft one.
CLEANUP_TIME = 5.0
# Set on a job whose outcome the tracer has handled.
REPORTED = "_reported_to_celery"
_start_lock = threading.Lock()


class HardTimeLimit(BaseException):
    """Ends a task. Not an Exception, so that neither the task nor the tracer handles it."""


class CeleryAdapter:
    """Implements `adapters.Adapter`."""

    @property
    def serial(self) -> bool:
        # Tasks written for the prefork pool keep state on `self`.
        return bool(setting(get_app(), "worker_pool") != "threads")

    def require(self, name: str) -> None:
        get_task(name)

    def queue(self, name: str) -> str:
        return queue_of(get_app(), name, {})

    def secret_positions(self, name: str, keys: Sequence[str]) -> Container[int]:
        if name.startswith("celery."):
            # Built-in tasks carry the arguments of other tasks.
            return secrets.ALL
        task = get_task(name)
        function = getattr(task, "_orig_run", task.run)  # Without the wrapper of autoretry_for.
        unbound = getattr(function, "__func__", function)
        return secrets.positions_in(unbound, keys, skip=int(unbound is not function))

    def handler(self, job: Job) -> tuple[Callable[[Job], None], Policy]:
        # Jobs that only publish another task are atomic, so that they publish it once.
        if not job.backend:
            return beat.publish, Policy(atomic=True, retry_on=db.Error)
        hard, _ = _time_limits(job)
        return run, Policy(atomic=job.task == chords.JOIN, retry_on=(), timeout=hard)

    def periodic(self) -> Mapping[str, Any]:
        try:
            return beat.periodic()[0]
        except Exception:  # The application cannot be loaded, which a system check reports.
            return {}


def run(job: Job) -> None:
    """Run a Celery task; raise its exception if it fails. A retry is a job of its own."""
    with _start_lock:
        _start_process(get_app())
    get_app().set_current()
    request = messages.to_request(job)
    expired = bool(request.expires and request.expires < datetime.now(UTC))
    if expired or control.is_revoked(request):
        control.report_revoked(request, expired=expired)
        raise Skip(expired=expired)
    signals.task_received.send(sender=None, request=request)
    try:
        _trace(job, request)
    except HardTimeLimit as error:
        raise JobTimeout(f"{job} exceeded its time limit.") from error
    except exceptions.Reject as error:
        # retry() rejects a task whose next message cannot be written.
        if error.requeue or isinstance(error.reason, db.Error):
            raise Retry(error.reason, delay=1) from error
        raise


@cache
def _start_process(app: Celery) -> None:
    app.loader.init_worker()
    app.loader.init_worker_process()
    trace.setup_worker_optimizations(app)
    signals.worker_process_init.send(sender=None)


def _trace(job: Job, request: Request) -> None:
    hard, soft = _time_limits(job)
    call = (request.id, request.args, request.kwargs, request.request_dict)
    with (
        logs.masking(job),
        # A serial task that waits for another would wait forever.
        denied_join_result() if CeleryAdapter().serial else nullcontext(),
        _raise_after(hard, HardTimeLimit),
        _raise_after(soft, exceptions.SoftTimeLimitExceeded),
    ):
        _, outcome, *_ = trace.trace_task(request.task, *call, app=request.app)
    state = outcome.state if outcome else states.SUCCESS
    setattr(job, REPORTED, state != states.REJECTED)
    if state in (states.FAILURE, states.REJECTED):
        raise outcome.retval


def _time_limits(job: Job) -> tuple[float | None, float | None]:
    """Return the hard and the soft time limit of a job, in seconds."""
    task = get_task(job.task)
    hard, soft = job.system_metadata.get("time_limits", (None, None))
    hard = float(hard or task.time_limit or setting(get_app(), "task_time_limit") or 0)
    soft = float(soft or task.soft_time_limit or setting(get_app(), "task_soft_time_limit") or 0)
    return hard or (soft + CLEANUP_TIME if soft else None), soft or None


@contextmanager
def _raise_after(seconds: float | None, error: type[BaseException]) -> Iterator[None]:
    """Raise an exception in this thread once the time is up and it runs Python code."""
    if seconds is None:
        yield
        return
    # Celery uses a signal, which only the main thread can receive.
    raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
    thread = ctypes.c_ulong(threading.get_ident())
    timer = threading.Timer(seconds, raise_in, (thread, ctypes.py_object(error)))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        # If the timer fires just now, the exception arrives here and not in the next job.
        with suppress(error):
            timer.cancel()
            timer.join()


def report_death(job: Job, error: BaseException, **kwargs: Any) -> None:
    """Tell Celery about a failure that its tracer did not see, such as a killed worker."""
    if job.backend != messages.BACKEND or getattr(job, REPORTED, False):
        return
    try:
        request = messages.to_request(job)
    except (SerializationError, UnknownTask):
        if job.subject:
            get_app().backend.mark_as_failure(job.subject.partition(":")[2], error)
        return
    if isinstance(error, JobTimeout):
        request.on_timeout(soft=False, timeout=_time_limits(job)[0])
        return
    try:
        raise error if isinstance(error, exceptions.Reject) else exceptions.WorkerLostError(error)
    except Exception:
        request.on_failure(ExceptionInfo())
