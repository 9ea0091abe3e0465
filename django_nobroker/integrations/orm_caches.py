"""Excludes this app's tables from packages that cache every ORM query.

Queries here compare rows with the database's clock, and other programs write to the tables, so no
cache can know when a result is stale. The exclusion is by app, and so covers every model.
"""

from __future__ import annotations

from django.apps import apps
from django.conf import settings


def exclude_app(label: str) -> None:
    """Add the app to the caches' own exclusion settings, which they read in their `ready()`."""
    overrides: dict[str, object] = {}
    if apps.is_installed("cachalot"):
        labels = getattr(settings, "CACHALOT_UNCACHABLE_APPS", ())
        overrides["CACHALOT_UNCACHABLE_APPS"] = tuple(dict.fromkeys([*labels, label]))
    if apps.is_installed("cacheops"):
        profiles = getattr(settings, "CACHEOPS", {})
        own = [name for name in profiles if name.lower().startswith(f"{label}.")]
        overrides["CACHEOPS"] = {**profiles, **dict.fromkeys([*own, f"{label}.*"])}
    for name, value in overrides.items():
        setattr(settings, name, value)
