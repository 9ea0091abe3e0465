"""A migration bridge: Celery publishes its messages as jobs, and `nobroker_work` runs them.

Read `transport`, `messages` and `execution` first. Only the AppConfig and the `celery` program
import this package.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from django.core.checks import CheckMessage, Error, register
from django.db.models.signals import post_migrate, pre_migrate

from ..integrations import adapters
from ..signals import job_dead

CANNOT_CONSUME = "Celery cannot consume nobroker://. Run manage.py nobroker_work instead."


def install() -> None:
    """Register the transport with Celery, and the adapter with workers."""
    if find_spec("celery") is None:
        register(_report_missing)
        return
    from celery.signals import beat_init, celeryd_init
    from kombu.transport import TRANSPORT_ALIASES

    from . import adapter, beat, checks, execution, messages, outbox, results

    TRANSPORT_ALIASES["nobroker"] = f"{__name__}.transport:Transport"
    messages.install()
    results.install()
    adapters.registry[messages.BACKEND] = adapter.CeleryAdapter()
    beat_init.connect(beat.on_beat_init)
    celeryd_init.connect(_refuse_celery_worker)
    job_dead.connect(execution.report_death)
    pre_migrate.connect(outbox.before_migrate)
    post_migrate.connect(outbox.after_migrate)
    register(checks.check_celery)


def _refuse_celery_worker(instance: Any = None, **kwargs: Any) -> None:
    """End a worker of Celery's that a script has created, before it redirects its output."""
    app: Any = getattr(instance, "app", None)
    is_celerys = app is not None and isinstance(instance, app.Worker)
    if is_celerys and str(app.conf.broker_read_url).startswith("nobroker://"):
        # Celery would catch an Exception.
        raise SystemExit(CANNOT_CONSUME)


def _report_missing(**kwargs: Any) -> list[CheckMessage]:
    hint = "Run: pip install 'celery>=5.5,<5.8' 'cronsim>=2.6'"
    return [Error("The Celery bridge requires Celery.", hint=hint, id="nobroker.E080")]
