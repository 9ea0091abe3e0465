"""A migration bridge: Celery publishes its messages as jobs, and `nobroker_work` runs them.

Read `transport`, `messages` and `execution` first. Only the AppConfig imports this package.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from django.core.checks import CheckMessage, Error, register

from ..integrations import adapters
from ..signals import job_dead


def install() -> None:
    """Register the transport with Celery, and the adapter with workers."""
    if find_spec("celery") is None:
        register(_report_missing)
        return
    from kombu.transport import TRANSPORT_ALIASES

    from . import checks, chords, execution, messages

    TRANSPORT_ALIASES["nobroker"] = f"{__name__}.transport:Transport"
    chords.install()
    adapters.registry[messages.BACKEND] = execution.CeleryAdapter()
    job_dead.connect(execution.report_death)
    register(checks.check_celery)


def _report_missing(**kwargs: Any) -> list[CheckMessage]:
    hint = "Run: pip install 'django-nobroker[celery]'"
    return [Error("The Celery bridge requires Celery.", hint=hint, id="nobroker.E080")]
