"""Runs a job with Celery's own tracer, which calls the hooks, sends signals and stores results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any, cast

from billiard.einfo import ExceptionInfo
from celery import exceptions, signals, states
from celery.app import trace
from celery.app.task import Context
from celery.result import denied_join_result
from celery.worker import state as worker_state
from celery.worker.request import Request
from django import db

from ..exceptions import (
    Interrupted,
    JobTimeout,
    LeaseLost,
    NobrokerError,
    SerializationError,
    Terminated,
    UnknownTask,
)
from ..integrations import telemetry
from ..interrupts import interruptible
from ..models import Job
from ..outcomes import Retry, Skip, Snooze, Suspend
from . import chords, limits, logs, messages, revocations, transport, worker
from .app import acks_early, get_app, is_serial, setting
from .connections import checked_at_first_use, close_broken
from .continuations import Continuation

# Set on a job whose outcome the tracer has handled.
REPORTED = "_reported_to_celery"


def run(job: Job) -> None:
    """Run a Celery task; raise its exception if it fails. A retry is a job of its own."""
    get_app().set_current()
    request = messages.to_request(job, worker.hostname)
    continuation = Continuation(job)
    try:
        _raise_unless_due(job, request)
        clean_up = chords.prepare_join(request) if job.task == chords.JOIN else []
    except db.Error as problem:
        if close_broken():
            # The task has not started, so this costs no attempt.
            raise Snooze(1) from problem
        raise
    error = None
    if message := transport.with_rate_limit(job):
        continuation.messages.append(message)
        job.only_published = True
    elif (error := _attempt(job, request, continuation)) is None:
        continuation.records += clean_up
    if job.was_signalled and error is not None:
        # Its job is cancelled, so nothing continues it. But its errbacks may have to clean up.
        continuation.write_now()
    else:
        continuation.attach()
    if error is not None and not _is_expected(job, request, error):
        raise error
    if job.attempts >= job.max_attempts:
        continuation.acknowledge()


def _is_expected(job: Job, request: Request, error: BaseException) -> bool:
    """Return whether the task lists an error in `throws`, and Celery has stored it as a result."""
    throws = request.task.throws or ()
    classes = tuple(throws) if isinstance(throws, list | set | frozenset) else throws
    return getattr(job, REPORTED, False) and isinstance(error, classes)


def _attempt(job: Job, request: Request, continuation: Continuation) -> BaseException | None:
    """Return the error that ends the job, if any. Raise if it is to run again."""
    try:
        error = _trace(job, request, continuation)
    except (limits.HardTimeLimit, exceptions.WorkerLostError, JobTimeout) as ending:
        # It may have ended a hook, after the task was continued.
        return ending
    if isinstance(error, exceptions.Reject) and error.requeue:
        raise Retry(error.reason, delay=1) from error
    if isinstance(error, db.Error) and job.task == chords.JOIN:
        raise Retry(error, delay=1) from error
    return error


def _raise_unless_due(job: Job, request: Request) -> None:
    expired = bool(request.expires and request.expires < datetime.now(UTC))
    if expired or revocations.is_revoked(job, request):
        revocations.report_revoked(
            Context(request.request_dict), "expired" if expired else "revoked"
        )
        raise Skip(expired=expired)
    # The publisher may not have known the task's options.
    if job.attempts > 1 and job.lease_losses and acks_early(request.task):
        raise exceptions.WorkerLostError(f"The worker of {job} was lost, and acks_late is False.")


def _trace(job: Job, request: Request, continuation: Continuation) -> BaseException | None:
    """Call the task and its hooks; return the exception that has failed or rejected it."""
    is_continued = any(map(request.request_dict.get, ("chain", "callbacks", "chord")))
    if is_continued and setting(request.app, "worker_deduplicate_successful_tasks"):
        # Celery would skip a task whose result is stored, although its next step was not written.
        request.delivery_info["redelivered"] = False
    call = (request.task, request.id, request.args, request.kwargs, request.request_dict)
    traced = partial(trace.trace_task, *call, app=request.app, hostname=request.hostname)
    signals.task_received.send(sender=worker.consumer, request=request)
    worker_state.task_accepted(request)
    try:
        with (
            continuation.collecting(),
            _failing_on_exit(),
            logs.masking(job),
            # A serial task that waits for another would wait forever.
            denied_join_result() if is_serial() else nullcontext(),
            checked_at_first_use() if worker.is_serving else limits.by_alarm(job),
        ):
            _, outcome, runtime, _ = interruptible(traced)
    except exceptions.Reject as error:
        # A hook has raised it.
        return cast(Exception, error)
    finally:
        worker_state.task_ready(request)
    state = outcome.state if outcome else states.SUCCESS
    if state == states.RETRY:
        # A task that calls retry() without an error is polling: neither a success nor a failure.
        retry = outcome.retval
        job.is_retried_by_successor = retry.exc is not None or retry.__context__ is not None
        job.only_published = not job.is_retried_by_successor
        if job.is_retried_by_successor:
            # retry() accepts anything as `exc`.
            causes = (retry.exc, retry.__context__, retry)
            continuation.pass_on(next(each for each in causes if isinstance(each, BaseException)))
    # A failure with a runtime of zero is the tracer's own: it could not store the outcome.
    setattr(job, REPORTED, state != states.REJECTED and (state, runtime) != (states.FAILURE, 0))
    if state == states.FAILURE and runtime != 0 and sentry_has_integration():
        job.traces["sentry_captured"] = True
    return outcome.retval if state in (states.FAILURE, states.REJECTED) else None


@contextmanager
def _failing_on_exit() -> Iterator[None]:
    """Fail a task with what would end a process of Celery's pool, instead of running it again."""
    try:
        yield
    except (Exception, Suspend, Terminated, limits.HardTimeLimit):
        raise
    except BaseException as error:
        if isinstance(error, KeyboardInterrupt) and not worker.is_serving:
            raise  # Somebody stops the tests.
        raise exceptions.WorkerLostError(f"The task raised {error!r}.") from error


def sentry_has_integration() -> bool:
    """Return whether Sentry's CeleryIntegration traces tasks and reports their errors."""
    sdk = telemetry.sentry()
    return bool(sdk and sdk.get_client().get_integration("celery"))


def report_death(job: Job, error: BaseException, **kwargs: Any) -> None:
    """Tell Celery about a failure that its tracer did not see, such as a killed worker."""
    # The worker raises a plain NobrokerError if the database has refused the task's outcome.
    is_reported = getattr(job, REPORTED, False) and type(error) is not NobrokerError
    if job.backend != messages.BACKEND or is_reported:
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
