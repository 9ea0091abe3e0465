"""Metrics and health over HTTP, for requests with METRICS_TOKEN or the view_job permission."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from http import HTTPStatus

from django.contrib.auth.decorators import login_not_required
from django.db import Error
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.utils.crypto import constant_time_compare
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_safe

from . import compat, sql
from .conf import current
from .reports.access import may
from .reports.health import Depth, Facts, Health, check_all, judge
from .reports.metrics import CONTENT_TYPE, text
from .tasks.databases import job_databases

View = Callable[[HttpRequest], HttpResponse]
SCHEME = "bearer "


def for_monitors(view: View) -> View:
    """Require the token or the permission, and bypass login redirects and ATOMIC_REQUESTS."""

    @wraps(view)
    def guarded(request: HttpRequest) -> HttpResponse:
        if has_token(request) or may_see_jobs(request):
            return view(request)
        return HttpResponse(
            "Send NOBROKER['METRICS_TOKEN'] as a bearer token, or log in as a user with "
            "permission to view jobs.\n",
            status=HTTPStatus.UNAUTHORIZED,
            headers={"WWW-Authenticate": "Bearer"},
            content_type="text/plain; charset=utf-8",
        )

    return compat.without_atomic_requests(login_not_required(never_cache(require_safe(guarded))))


def has_token(request: HttpRequest) -> bool:
    """Return whether the request has the token of the settings."""
    token = current().metrics_token
    given = request.headers.get("Authorization", "")
    if token is None or given[: len(SCHEME)].lower() != SCHEME:
        return False
    return constant_time_compare(given[len(SCHEME) :].strip(), token)


def may_see_jobs(request: HttpRequest) -> bool:
    """Return whether the logged-in user may view jobs in the admin."""
    return may(request, "view_job", request.GET.get("database"))


@for_monitors
def metrics(request: HttpRequest) -> HttpResponse:
    """Return the metrics of the main job database or of `?database=`; 503 if it is down."""
    alias = sql.database(request.GET.get("database"))
    if alias not in job_databases():
        raise Http404("No jobs are stored in this database.")
    try:
        found, status = text(alias), HTTPStatus.OK
    except Error as error:
        found = f"# The database cannot be used: {type(error).__name__}\n"
        status = HTTPStatus.SERVICE_UNAVAILABLE
    return HttpResponse(found, status=status, content_type=CONTENT_TYPE)


@for_monitors
def health(request: HttpRequest) -> HttpResponse:
    """Return the health check: 503 for a problem, or with `?strict` an urgent warning."""
    strict = request.GET.get("strict", "0").lower() not in ("0", "false")
    found = check_all(may_import=False)
    return answer(found, is_healthy=found.passes(strict=strict), strict=strict)


@for_monitors
def ready(request: HttpRequest) -> HttpResponse:
    """Return the health check, with status 503 only if this process cannot enqueue jobs.

    A missing worker must not take a web server out of service.
    """
    found = judge(Facts(sql.database(), depth=Depth.PROBE, may_import=False))
    return answer(found, is_healthy=found.can_enqueue)


@for_monitors
def live(request: HttpRequest) -> HttpResponse:
    """Report that this process responds. With the token, no database is queried."""
    return JsonResponse({"ok": True})


def answer(found: Health, *, is_healthy: bool, strict: bool = False) -> HttpResponse:
    """Return the findings as JSON."""
    status = HTTPStatus.OK if is_healthy else HTTPStatus.SERVICE_UNAVAILABLE
    return JsonResponse(found.as_dict(strict=strict), status=status)
