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
from ..exceptions import QueueError
from ..values.failures import Failure
from . import beat, schedulers, worker
from .app import app_with_tasks, get_app, is_bridged, named_queues, source_of, spelling_of

VERSIONS = ("5.5", "5.6", "5.7")
EVENTS = "No events are sent. Use the admin and the metrics instead of Flower."
ACKS = "A task runs again if its worker is lost, and becomes a dead letter if it fails."
PRIORITY = "Higher priorities run first, as on RabbitMQ. If migrating from Redis, reverse them."
RESULTS = "Use another result backend, such as 'django-db' from django-celery-results."
# The first pattern that matches a setting says what to do instead; None if the setting works.
# Settings that match none are read by code of Celery that the bridge runs.
SETTINGS = {
    "broker_url": None,
    "broker_write_url": None,
    "broker_pool_*": None,
    "worker_disable_rate_limits": None,
    "worker_deduplicate_successful_tasks": None,
    "worker_*log*": None,
    "worker_redirect_stdouts*": None,
    "worker_timer*": None,
    "worker_concurrency": "Use nobroker_work --processes.",
    "worker_max_tasks_per_child": "Use nobroker_work --max-jobs.",
    "worker_max_memory_per_child": "Use nobroker_work --max-memory.",
    "*event*": EVENTS,
    "worker_*": "See nobroker_work --help for worker options.",
    "beat_schedule_filename": "The times of the last runs are stored in the database.",
    "beat_*remote_control*": "The health check reports whether the scheduler runs.",
    "beat_cron_starting_deadline": "Missed runs of a plain beat_schedule follow PERIODIC's rules.",
    "broker_*": "There is no broker to configure.",
    "control_*": "Remote control reads the job tables.",
    "task_*queue_type": "There is no broker to configure.",
    "task_default_delivery_mode": "Jobs are always persistent.",
    "task_queue_max_priority": "Priorities are clamped to the range from -100 to 100.",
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
QUEUE_OPTIONS = (
    *("queue_arguments", "binding_arguments", "consumer_arguments"),
    *("message_ttl", "expires", "max_length", "max_length_bytes"),
)
# Packages whose base classes take a lock outside the database when a task is published.
LOCKING = ("celery_singleton", "celery_once", "celery_heimdall")
UNSENT_SIGNALS = (
    *("task_rejected", "task_unknown", "heartbeat_sent", "beat_embedded_init"),
    *("user_preload_options", "eventlet_*"),
)


def check_celery(**kwargs: Any) -> list[CheckMessage]:
    """Return errors for what cannot work, and warnings for what has no effect."""
    if conf.problems():
        return []
    found: list[CheckMessage] = []
    if "{}.{}".format(*celery.VERSION) not in VERSIONS:
        message = f"The Celery bridge does not support Celery {celery.__version__}."
        found.append(Error(message, f"Use one of {', '.join(VERSIONS)}.", id="nobroker.E081"))
    try:
        for check in (_check_broker, _check_results, _check_settings):
            found.extend(check(get_app()))
        if not any(message.is_serious() for message in found):
            found.extend(_check_code(get_app()))
    except Exception as error:
        message = f"NOBROKER['CELERY_APP'] cannot be loaded: {Failure.of(error).message}"
        found.append(Error(message, id="nobroker.E080"))
    return found


def _check_broker(app: Celery) -> Iterator[CheckMessage]:
    if not is_bridged(app):
        has_own = app.conf.broker_write_url != app.conf.broker_url
        name = spelling_of(app, "broker_write_url" if has_own else "broker_url")
        hint = f"Set {name} to 'nobroker://', unless you are moving back to a broker."
        yield Warning("Celery does not publish to nobroker://.", hint, id="nobroker.W080")
    if app.conf.task_protocol != 2:
        hint = f"Remove {spelling_of(app, 'task_protocol')}."
        yield Error("Celery's task_protocol must be 2.", hint, id="nobroker.E082")


def _check_results(app: Celery) -> Iterator[CheckMessage]:
    try:
        if not isinstance(app.backend, RPCBackend):
            return
        reason = "rpc:// requires a broker."
    except Exception as error:
        is_broker = str(app.conf.result_backend).startswith("nobroker:")
        reason = "nobroker:// stores no results." if is_broker else Failure.of(error).message
    message = f"The result backend in {spelling_of(app, 'result_backend')} is unusable: {reason}"
    yield Error(message, RESULTS, id="nobroker.E082")


def _check_settings(app: Celery) -> Iterator[CheckMessage]:
    # False is also the default, so only the setting's source shows that somebody chose it.
    is_chosen = source_of(app, "task_acks_late") and not app.conf.task_acks_late
    if is_chosen or getattr(settings, "CELERY_TASK_ACKS_LATE", None) is False:
        fix = "Set acks_late=False on each task that must not run again if its worker is lost."
        yield _no_effect(app, "task_acks_late", fix)
    for name, default in DEFAULTS.items():
        hint = next((hint for pattern, hint in SETTINGS.items() if fnmatch(name, pattern)), None)
        honored = (default, "threads", "solo") if name == "worker_pool" else (default, None)
        is_used = name == "beat_cron_starting_deadline" and beat.has_own_scheduler(app)
        if hint and app.conf.get(name) not in honored and not is_used:
            yield _no_effect(app, name, hint)


def _no_effect(app: Celery, name: str, hint: str) -> CheckMessage:
    spelling = spelling_of(app, name)
    named = name if spelling == name else f"{name} ({spelling})"
    return Warning(f"The Celery setting {named} has no effect.", hint, id="nobroker.W081")


def _check_code(app: Celery) -> Iterator[CheckMessage]:
    try:
        app_with_tasks()
    except ModuleNotFoundError as error:
        if any(f"{name}.".startswith(f"{error.name}.") for name in app.loader.default_modules):
            raise
        # A web server need not have the libraries that only tasks use.
        message = f"Celery's task modules cannot be imported here: {error}."
        hint = "This process can publish tasks, but not run them. Run check where the workers run."
        yield Warning(message, hint, id="nobroker.W085")
        return
    for check in (_check_queues, _check_tasks, _check_locks, _check_hooks, _check_beat):
        yield from check(app)


def _check_queues(app: Celery) -> Iterator[CheckMessage]:
    for name, queue in app.amqp.queues.items():
        unsupported = [option for option in QUEUE_OPTIONS if getattr(queue, option, None)]
        exchanges = [queue.exchange, *(binding.exchange for binding in queue.bindings)]
        kinds = {exchange.type for exchange in exchanges if exchange} - {"direct", "topic"}
        if unsupported := unsupported + [f"a {kind} exchange" for kind in sorted(kinds)]:
            message = f"Celery queue {queue.alias or name!r} uses {', '.join(unsupported)}."
            hint = "This is not supported. To drop tasks that wait too long, give them `expires`."
            yield Warning(message, hint, id="nobroker.W081")
    for name in sorted(named_queues(app)):
        try:
            conf.checked_queue_name(name)
        except QueueError as error:
            message = f"Publishing to the Celery queue {name!r} raises an error: {error}"
            yield Warning(message, "Rename the queue.", id="nobroker.W081")


def _check_tasks(app: Celery) -> Iterator[CheckMessage]:
    for option, (honored, hint) in TASK_OPTIONS.items():
        tasks = sorted(app.tasks.items())
        if names := [name for name, task in tasks if getattr(task, option, None) not in honored]:
            message = (
                f"The option {option} may behave differently than in Celery for: "
                f"{', '.join(names)}."
            )
            yield Warning(message, hint, id="nobroker.W082")


def _check_locks(app: Celery) -> Iterator[CheckMessage]:
    names = [
        name
        for name, task in sorted(app.tasks.items())
        if any(cls.__module__.partition(".")[0] in LOCKING for cls in type(task).__mro__)
    ]
    if names:
        message = (
            "A rollback discards these tasks but not their locks, so later calls do nothing: "
            f"{', '.join(names)}."
        )
        hint = "Call them from transaction.on_commit(), and give their locks an expiry."
        yield Warning(message, hint, id="nobroker.W086")


def _check_hooks(app: Celery) -> Iterator[CheckMessage]:
    for name in signals.__all__:
        if not any(fnmatch(name, pattern) for pattern in UNSENT_SIGNALS):
            continue
        for _, receiver in getattr(signals, name).receivers:
            function = receiver() if isinstance(receiver, ref) else receiver
            module = getattr(function, "__module__", None) or "the project"
            if function and not module.startswith("celery."):
                message = f"The Celery signal {name}, which {module} receives, is never sent."
                hint = "Use the signals of django_nobroker, or its health check."
                yield Warning(message, hint, id="nobroker.W083")
    for step in filter(worker.needs_broker, app.steps["consumer"]):
        message = f"The Celery bootstep {step} consumes messages, and is never run."
        yield Warning(message, "Run it in a process with a broker.", id="nobroker.W083")


def _check_beat(app: Celery) -> Iterator[CheckMessage]:
    setting = spelling_of(app, "beat_scheduler")
    try:
        schedulers.scheduler_class(app.conf.beat_scheduler)
    except Exception as error:
        message = f"No schedule will run: {setting} cannot be loaded: {Failure.of(error).message}"
        yield Warning(message, "Correct its path.", id="nobroker.W084")
    entries, errors = beat.periodic()
    reasons = {name: Failure.of(error).message for name, error in errors.items()}
    reasons |= dict.fromkeys(
        entries.keys() & conf.current().periodic, "PERIODIC has an entry with the same name"
    )
    for name, entry in app.conf.beat_schedule.items():
        if isinstance(entry, dict) and "task" in entry and entry["task"] not in app.tasks:
            reasons[name] = f"the task {entry['task']} is not registered"
    for name, reason in reasons.items():
        yield Warning(f"beat_schedule[{name!r}] will not run: {reason}", id="nobroker.W084")
    if apps.is_installed("django_celery_beat") and not beat.has_own_scheduler(app):
        message = (
            "django-celery-beat is installed, but workers ignore its rows, even disabled ones."
        )
        hint = (
            f"Set {setting} to the --scheduler of your celery beat command, such as "
            "'django_celery_beat.schedulers:DatabaseScheduler'."
        )
        yield Warning(message, hint, id="nobroker.W084")
