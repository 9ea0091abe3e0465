"""Gives the jobs of one thread the same cache clients, as a web server does for its requests.

Django keeps its clients in the current context, and each job runs in a copy of that. A client that
a job created would be lost with the copy, and its connection would stay open until collected.
"""

from __future__ import annotations

from contextlib import suppress

from django.core.cache import caches
from django.core.cache.backends.base import BaseCache


class ThreadCaches:
    """Create it in the context that the thread's jobs inherit. That opens no connection."""

    def __init__(self) -> None:
        self._closable: list[BaseCache] = []
        for alias in caches:
            # A backend's library may be missing. The jobs that use it will report that.
            with suppress(Exception):
                if type(cache := caches[alias]).close is not BaseCache.close:
                    self._closable.append(cache)

    def close(self) -> None:
        """Close the caches, as Django does after each request."""
        for cache in self._closable:
            with suppress(Exception):
                cache.close()
