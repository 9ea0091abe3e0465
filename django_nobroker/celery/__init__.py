"""A migration bridge: Celery publishes its messages as jobs, and `nobroker_work` runs them.

Read `transport`, `messages` and `execution` first. Only the AppConfig imports this package.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from django.core.checks import CheckMessage, Error, register
from django.db.models.signals import post_migrate, pre_migrate

from ..integrations import adapters
from ..signals import job_dead


def install() -> None:
    """Register the transport with Celery, and the adapter with workers."""
    if find_spec("celery") is None:
        register(_report_missing)
        return
    from celery.signals import beat_init
    from kombu.transport import TRANSPORT_ALIASES

    from . import adapter, beat, checks, execution, messages, outbox, results

    TRANSPORT_ALIASES["nobroker"] = f"{__name__}.transport:Transport"
    messages.install()
    results.install()
    adapters.registry[messages.BACKEND] = adapter.CeleryAdapter()
    beat_init.connect(beat.on_beat_init)
    job_dead.connect(execution.report_death)
    pre_migrate.connect(outbox.before_migrate)
    post_migrate.connect(outbox.after_migrate)
    register(checks.check_celery)


def _report_missing(**kwargs: Any) -> list[CheckMessage]:
    hint = "Run: pip install 'django-nobroker[celery]'"
    return [Error("The Celery bridge requires Celery.", hint=hint, id="nobroker.E080")]
