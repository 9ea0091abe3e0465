"""System checks that name every Celery option that the bridge does not honor."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatch
from typing import Any
from weakref import ref

import celery
from celery import Celery, Task, signals
from celery.app.defaults import DEFAULTS
from celery.backends.rpc import RPCBackend
from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning

from .. import conf
from ..values.failures import Failure
from . import beat
from .app import get_app, is_bridged

VERSIONS = ("5.5", "5.6", "5.7")
EVENTS = "No events are sent. Use the admin and the metrics instead of Flower."
SCHEDULES = "Only beat_schedule is read. Move other schedules there, or keep celery beat running."
ACKS = "A task runs again if its worker is lost, and becomes a dead letter if it fails."
PRIORITY = "Higher priorities run first, as on RabbitMQ. If migrating from Redis, reverse them."
# The first pattern that matches a setting says what to do instead; None if the setting works.
# Settings that match none are read by code of Celery that the bridge runs.
SETTINGS = {
    "broker_url": None,
    "broker_write_url": None,
    "broker_pool_*": None,
    "beat_schedule": None,
    "worker_disable_rate_limits": None,
    "worker_deduplicate_successful_tasks": None,
    "worker_concurrency": "Use nobroker_work --processes.",
    "worker_max_tasks_per_child": "Use nobroker_work --max-jobs.",
    "worker_max_memory_per_child": "Use nobroker_work --max-memory.",
    "worker_*log*": "Use Django's LOGGING setting.",
    "*event*": EVENTS,
    "worker_*": "See nobroker_work --help for worker options.",
    "beat_*": SCHEDULES,
    "broker_*": "There is no broker to configure.",
    "control_*": "Remote control is not supported.",
    "task_*queue_type": "There is no broker to configure.",
    "task_publish_retry*": "A database error is raised in the caller, without a retry.",
    "task_default_delivery_mode": "Jobs are always persistent.",
    "task_queue_max_priority": "Priorities range from -100 to 100.",
}
# The options of a task, the values that are honored, and advice for other values.
TASK_OPTIONS = {
    "Request": ((Task.Request,), "Move its hooks to the task's base class."),
    "Strategy": ((Task.Strategy,), "Move its hooks to the task's base class."),
    "acks_on_failure_or_timeout": ((None, True), ACKS),
    "acks_on_failure": ((None, True), ACKS),
    "acks_on_timeout": ((None, True), ACKS),
    "reject_on_worker_lost": ((None, True), ACKS),
    "retry_on_worker_lost": ((None, False), ACKS),
    "priority": ((None, 0), PRIORITY),
}
SENT_SIGNALS = {
    *("before_task_publish", "after_task_publish", "task_received", "task_prerun", "task_postrun"),
    *("task_success", "task_retry", "task_failure", "task_revoked", "task_internal_error"),
    "worker_process_init",
}


def check_celery(**kwargs: Any) -> list[CheckMessage]:
    """Return errors for what cannot work, and warnings for what has no effect."""
    if conf.problems():
        return []
    found: list[CheckMessage] = []
    if "{}.{}".format(*celery.VERSION) not in VERSIONS:
        message = f"The Celery bridge does not support Celery {celery.__version__}."
        found.append(Error(message, f"Use one of {', '.join(VERSIONS)}.", id="nobroker.E081"))
    try:
        for check in (_check_broker, _check_settings, _check_tasks, _check_hooks, _check_beat):
            found.extend(check(get_app()))
    except Exception as error:
        message = f"NOBROKER['CELERY_APP'] cannot be loaded: {Failure.of(error).message}"
        found.append(Error(message, id="nobroker.E080"))
    return found


def _check_broker(app: Celery) -> Iterator[CheckMessage]:
    if not is_bridged(app):
        hint = "Set CELERY_BROKER_URL = 'nobroker://', unless you are moving back to a broker."
        yield Warning("Celery does not publish to nobroker://.", hint, id="nobroker.W080")
    if app.conf.task_protocol != 2:
        yield Error("Celery's task_protocol must be 2.", id="nobroker.E082")
    if isinstance(app.backend, RPCBackend):
        hint = "Use another result_backend, such as django-celery-results."
        yield Error("The rpc:// result backend requires a broker.", hint, id="nobroker.E082")
    for name, queue in app.amqp.queues.items():
        if queue.queue_arguments or queue.exchange.type == "fanout":
            message = f"Celery queue {queue.alias or name!r} uses broadcasting or queue_arguments."
            yield Warning(message, "Neither is supported.", id="nobroker.W081")


def _check_settings(app: Celery) -> Iterator[CheckMessage]:
    # False is also the default, so only Django's settings show that somebody chose it.
    if getattr(settings, "CELERY_TASK_ACKS_LATE", None) is False:
        fix = "Set acks_late=False on each task that must not run again if its worker is lost."
        yield Warning("The Celery setting task_acks_late has no effect.", fix, id="nobroker.W081")
    for name, default in DEFAULTS.items():
        hint = next((hint for pattern, hint in SETTINGS.items() if fnmatch(name, pattern)), None)
        honored = (default, "threads", "solo") if name == "worker_pool" else (default,)
        if hint and app.conf.get(name) not in honored:
            yield Warning(f"The Celery setting {name} has no effect.", hint, id="nobroker.W081")


def _check_tasks(app: Celery) -> Iterator[CheckMessage]:
    for option, (honored, hint) in TASK_OPTIONS.items():
        tasks = sorted(app.tasks.items())
        if names := [name for name, task in tasks if getattr(task, option, None) not in honored]:
            message = (
                f"The option {option} may behave differently than in Celery for: "
                f"{', '.join(names)}."
            )
            yield Warning(message, hint, id="nobroker.W082")


def _check_hooks(app: Celery) -> Iterator[CheckMessage]:
    hint = "Move start-up code to worker_process_init or AppConfig.ready()."
    for name in sorted({*signals.__all__} - SENT_SIGNALS):
        for _, receiver in getattr(signals, name).receivers:
            function = receiver() if isinstance(receiver, ref) else receiver
            module = getattr(function, "__module__", None) or "the project"
            if function and not module.startswith("celery."):
                message = f"The Celery signal {name}, which {module} receives, is never sent."
                yield Warning(message, hint, id="nobroker.W083")
    if any(app.steps.values()):
        yield Warning("Celery bootsteps are never run.", hint, id="nobroker.W083")


def _check_beat(app: Celery) -> Iterator[CheckMessage]:
    entries, errors = beat.periodic()
    reasons = {name: Failure.of(error).message for name, error in errors.items()}
    reasons |= dict.fromkeys(
        entries.keys() & conf.current().periodic, "PERIODIC has an entry with the same name"
    )
    for name, reason in reasons.items():
        yield Warning(f"beat_schedule[{name!r}] will not run: {reason}", id="nobroker.W084")
    if apps.is_installed("django_celery_beat"):
        message = "Workers do not run the schedules of django-celery-beat."
        yield Warning(message, SCHEDULES, id="nobroker.W084")
