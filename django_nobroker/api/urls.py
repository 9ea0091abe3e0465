"""The URLs of the HTTP API: `path("jobs/", include("django_nobroker.api.urls"))`."""

from __future__ import annotations

import asyncio

from django.urls import ResolverMatch, URLPattern, path, re_path
from django.urls.resolvers import RoutePattern

from . import views


class ASGIPattern(URLPattern):
    """A pattern that matches only under ASGI, where URLs are resolved in the event loop.

    Under WSGI an async view would cost a thread and a loop per request, and fail with gevent.
    """

    def resolve(self, path: str) -> ResolverMatch | None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return None
        return super().resolve(path)


app_name = "nobroker_api"
urlpatterns = [
    ASGIPattern(RoutePattern("v1/claim", is_endpoint=True), views.async_claim),
    *(path(route, views.dispatch, {"route": route}) for route in views.router.paths),
    # Not a catch-all, because the project's own URLs may share the prefix.
    re_path(r"^v[0-9]+/", views.dispatch, {"route": ""}),
]
