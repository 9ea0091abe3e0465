"""Runs a job with Celery's own tracer, which calls the hooks, sends signals and stores results."""

from __future__ import annotations

import threading
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Celery, exceptions, signals, states
from celery.app import trace
from celery.app.task import Context
from celery.result import denied_join_result
from celery.worker.request import Request
from django import db

from ..exceptions import Interrupted, JobTimeout, LeaseLost, SerializationError, UnknownTask
from ..models import Job, JobQuerySet
from ..outcomes import Retry, Skip
from ..policies import Policy
from ..tasks import secrets
from . import beat, chords, control, limits, logs, messages
from .app import get_app, get_task, queue_of, setting

# Set on a job whose outcome the tracer has handled.
REPORTED = "_reported_to_celery"
_start_lock = threading.Lock()


class CeleryAdapter:
    """Implements `adapters.Adapter`."""

    @property
    def serial(self) -> bool:
        # Tasks written for the prefork pool keep state on `self`.
        return bool(setting(get_app(), "worker_pool") != "threads")

    def require(self, name: str) -> None:
        get_task(name)

    def queue(self, name: str) -> str:
        return queue_of(get_app(), {"task": name})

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
        hard, _ = limits.of(job)
        return run, Policy(atomic=job.task == chords.JOIN, retry_on=(), timeout=hard)

    def cancelled(self, jobs: JobQuerySet) -> None:
        control.report_cancelled(jobs)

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
        control.report_revoked(Context(request.request_dict), expired=expired)
        raise Skip(expired=expired)
    signals.task_received.send(sender=None, request=request)
    try:
        _trace(job, request)
    except limits.HardTimeLimit as error:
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
    call = (request.task, request.id, request.args, request.kwargs, request.request_dict)
    traced = partial(trace.trace_task, *call, app=request.app)
    # A serial task that waits for another would wait forever.
    with logs.masking(job), denied_join_result() if CeleryAdapter().serial else nullcontext():
        _, outcome, runtime, _ = limits.call(traced, *limits.of(job))
    state = outcome.state if outcome else states.SUCCESS
    # A failure with a runtime of zero is the tracer's own: it could not store the outcome.
    setattr(job, REPORTED, state != states.REJECTED and (state, runtime) != (states.FAILURE, 0))
    if state in (states.FAILURE, states.REJECTED):
        raise outcome.retval


def report_death(job: Job, error: BaseException, **kwargs: Any) -> None:
    """Tell Celery about a failure that its tracer did not see, such as a killed worker."""
    if job.backend != messages.BACKEND or getattr(job, REPORTED, False):
        return
    try:
        request = messages.to_request(job)
    except (SerializationError, UnknownTask):
        context = messages.to_context(job)
        get_app().backend.mark_as_failure(context.id, error, request=context)
        return
    if isinstance(error, JobTimeout):
        request.on_timeout(soft=False, timeout=limits.of(job)[0])
        return
    is_lost = isinstance(error, LeaseLost | Interrupted) or not isinstance(error, Exception)
    # Not Request.on_failure(), which may store nothing and expect a broker to deliver it again.
    task, context = request.task, Context(request.request_dict)
    try:
        raise exceptions.WorkerLostError(str(error)) if is_lost else error
    except Exception as failure:
        info = ExceptionInfo()
        task.backend.mark_as_failure(request.id, failure, None, context, request.store_errors)
        call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
        signals.task_failure.send(task, exception=failure, traceback=info.tb, einfo=info, **call)
