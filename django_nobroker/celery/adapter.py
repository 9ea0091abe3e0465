"""What the rest of the package calls to run, describe and monitor Celery tasks."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from celery import Celery
from celery.worker import state as worker_state
from django import db

from .. import sql
from ..db.clock import monotonic
from ..integrations import adapters
from ..interrupts import Limits
from ..models import HEARTBEAT_EVERY, Job, JobQuerySet, WorkerProcess
from ..policies import Policy
from ..tasks import secrets
from ..tasks.databases import is_same_database
from ..values.failures import Failure
from . import (
    beat,
    beat_records,
    commands,
    control,
    execution,
    limits,
    records,
    revocations,
    scheduler,
    worker,
)
from .app import (
    app_with_tasks,
    get_app,
    get_task,
    is_bridged,
    is_serial,
    known_queues,
    queue_of,
    run_system_checks,
)

logger = logging.getLogger("django_nobroker")


class CeleryAdapter:
    """Implements `adapters.Adapter`."""

    @property
    def serial(self) -> bool:
        return is_serial()

    def require(self, name: str) -> None:
        get_task(name)

    def queue(self, name: str) -> str:
        return queue_of(app_with_tasks(), {"task": name})

    def queues(self) -> Container[str]:
        try:
            return known_queues(app_with_tasks())
        except Exception:  # The application cannot be loaded, which a system check reports.
            return ()

    def secret_positions(self, name: str, keys: Sequence[str]) -> Container[int]:
        if name.startswith("celery."):
            # Built-in tasks carry the arguments of other tasks.
            return secrets.ALL
        task = get_task(name)
        function = getattr(task, "_orig_run", task.run)  # Without the wrapper of autoretry_for.
        unbound = getattr(function, "__func__", function)
        return secrets.positions_in(unbound, keys, skip=int(unbound is not function))

    def handler(self, job: Job) -> tuple[Callable[[Job], None], Policy, Limits]:
        if not job.backend:
            return beat.publish, Policy(retry_on=db.Error), Limits()
        hard, _ = limits.of(job)
        return execution.run, Policy(retry_on=(), timeout=hard), limits.exceptions_of(job)

    def import_project(self) -> None:
        run_system_checks()

    def prepare_thread(self) -> None:
        worker.init_process(get_app())

    def cancelled(self, jobs: JobQuerySet) -> None:
        revocations.report_cancelled(jobs)

    def periodic(self) -> Mapping[str, Any]:
        try:
            return beat.periodic()[0]
        except Exception:  # The application cannot be loaded, which a system check reports.
            return {}

    def is_traced(self, tool: str) -> bool:
        if tool == "sentry":
            return execution.sentry_has_integration()
        module = sys.modules.get("opentelemetry.instrumentation.celery")
        # Creating an instance would reset the state of this singleton.
        instance = module and module.CeleryInstrumentor._instance
        return bool(instance and instance.is_instrumented_by_opentelemetry)

    def problems(self, alias: str) -> list[str]:
        try:
            app = get_app()
        except Exception as error:
            return [f"NOBROKER['CELERY_APP'] cannot be loaded: {Failure.of(error).message}"]
        if not (is_same_database(alias, sql.database(None)) and is_bridged(app)):
            return []
        return beat_records.problems(is_expected=beat.has_own_scheduler(app))

    @contextmanager
    def supervising(self, alias: str, process: WorkerProcess) -> Iterator[Callable[[], None]]:
        app = _loaded_app(alias)
        with (
            worker.supervising(app, process) if app else nullcontext(lambda: None) as on_ready,
            beat.sharing_times(self.periodic() if app else {}),
        ):
            yield on_ready

    @contextmanager
    def serving(self, run: adapters.RunInfo) -> Iterator[Callable[[], None]]:
        with ExitStack() as stack:
            worker.is_serving = True
            stack.callback(setattr, worker, "is_serving", False)
            maintain: Callable[[], None] = lambda: None  # noqa: E731
            if app := _loaded_app(run.alias):
                stack.enter_context(worker.running(app, run))
                thread = scheduler.BeatThread(app) if beat.needs_scheduler() else None
                if thread:
                    stack.callback(thread.stop)
                    if run.burst:
                        thread.run_once()
                maintain = _Maintenance(app, run.process.identity, thread).run
            yield maintain


def _loaded_app(alias: str) -> Celery | None:
    if not is_same_database(alias, sql.database(None)):
        return None
    try:
        app = app_with_tasks()
        _ = app.backend
    except Exception as error:
        message = "Celery cannot be loaded, so its tasks and schedules wait: %s"
        logger.exception(message, Failure.of(error).message)
        return None
    return app


class _Maintenance:
    """The bridge's recurring work in one worker."""

    def __init__(self, app: Celery, identity: str, thread: scheduler.BeatThread | None) -> None:
        self._app, self._identity, self._thread = app, identity, thread
        self._describe_at = self._prune_at = 0.0
        self._started = 0
        self._commands = commands.Listener()
        self._invalid_entries = beat.log_invalid_entries()

    def run(self) -> None:
        if self._thread:
            self._thread.maintain()
        self._commands.poll()
        now = monotonic()
        if now >= self._describe_at:
            control.describe_worker(self._app, self._identity)
            self._describe_at, self._started = now + control.KEEP_WORKER / 2, 0
        if now < self._prune_at:
            return
        self._prune_at = now + HEARTBEAT_EVERY
        if (started := worker_state.all_total_count[0]) != self._started:
            control.record_totals(self._identity)
            self._started = started
        records.prune()
        beat_records.note_failures(self._invalid_entries, 3 * HEARTBEAT_EVERY)
        if not self._thread:
            beat_records.forget_lease()
