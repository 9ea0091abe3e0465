"""The routes of the HTTP API. The docstrings of the handlers appear in openapi.json."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

from django.contrib.auth.decorators import login_not_required
from django.http import HttpRequest, HttpResponse
from django.views.decorators.csrf import csrf_exempt

from .. import __version__, compat, conf, sql, transitions
from ..conf import APIClient
from ..exceptions import JobNotFound, KeyTaken, QueueError
from ..models import FORMAT_VERSION, Job, JobQuerySet, State
from ..policies import MOST_ATTEMPTS
from ..transitions.enqueue_options import options_of
from ..transitions.unwanted import UNWANTED_DEAD
from ..ukue import codec
from ..values.recurrence import slot_of
from . import fields, openapi, serializers
from .endpoints import ERRORS, Refused, Router, error_response, respond
from .long_polls import ClaimRequest
from .tokens import find_job
from .workers import DEFAULT_LEASE, remote_worker

View = TypeVar("View", bound=Callable[..., Any])

MAX_PAGE = 1000
OK = {"ok": True}
# As in ukue, the four routes for a held job accept the same fields, and ignore those of the others.
HELD: dict[str, Any] = {
    "right": "work",
    "required": ("token",),
    "fields": {
        "token": fields.TOKEN,
        "error": fields.TEXT,
        "retry_in": fields.duration(),
        "dead": fields.BOOLEAN,
        "lease": fields.LEASE,
    },
}

router = Router()


def api_view(view: View) -> View:
    """Exempt a view from CSRF checks, the login page and ATOMIC_REQUESTS."""
    return compat.without_atomic_requests(login_not_required(csrf_exempt(view)))


@api_view
def dispatch(request: HttpRequest, route: str, **captured: str) -> HttpResponse:
    """Call the handler of a route."""
    try:
        endpoint = router.find(request, route)
        return endpoint.handler(request, **endpoint.arguments(request, captured.get("id")))
    except ERRORS as error:
        return error_response(error)


@api_view
async def async_claim(request: HttpRequest, **captured: str) -> HttpResponse:
    """Serve `claim` under ASGI."""
    try:
        return await ClaimRequest(
            **router.find(request, "v1/claim").arguments(request)
        ).async_wait()
    except ERRORS as error:
        return error_response(error)


def visible_jobs(client: APIClient, queue: str = "") -> JobQuerySet:
    """Return the payload jobs in one queue of a client, or in all of them."""
    jobs = Job.objects.using(sql.database()).filter(task="", queue__in=client.queues)
    return jobs.filter(queue=queue) if queue else jobs


@router.add(
    "POST",
    "v1/claim",
    right="work",
    fields={"queue": fields.QUEUE, "lease": fields.LEASE, "wait": fields.duration()},
    required=("queue",),
    returns={200: "ClaimedJob", 204: None},
)
def claim(request: HttpRequest, **arguments: Any) -> HttpResponse:
    """Lease the next due job of a queue, waiting up to 30 seconds for one."""
    return ClaimRequest(**arguments).wait(request)


@router.add("POST", "v1/jobs/<id>/ack", **HELD, returns={200: "OK", 409: "Error"})
def ack(request: HttpRequest, client: APIClient, id: int, token: str, **_: Any) -> HttpResponse:
    """Mark a claimed job as done."""
    job = find_job(client, id, token)
    remote_worker(client.name, job.queue).ack(job)
    return respond(OK)


@router.add("POST", "v1/jobs/<id>/fail", **HELD, returns={200: "Failed", 409: "Error"})
def fail(
    request: HttpRequest,
    client: APIClient,
    id: int,
    token: str,
    error: str = "",
    retry_in: float | None = None,
    dead: bool = False,
    **_: Any,
) -> HttpResponse:
    """Record a failed attempt. The job is retried, or becomes a dead letter."""
    job = find_job(client, id, token)
    delay = remote_worker(client.name, job.queue).fail(
        job, error or "failed", retry_in=retry_in, dead=dead
    )
    if delay is None:
        return respond({"state": "dead"})
    return respond({"state": "ready", "run_at": _from_now(delay)})


@router.add("POST", "v1/jobs/<id>/extend", **HELD, returns={200: "Extended", 409: "Error"})
def extend(
    request: HttpRequest,
    client: APIClient,
    id: int,
    token: str,
    lease: float = DEFAULT_LEASE,
    **_: Any,
) -> HttpResponse:
    """Renew the lease of a claimed job."""
    job = find_job(client, id, token)
    lease_until = _from_now(lease)
    remote_worker(client.name, job.queue).extend(job, lease)
    return respond({"lease_until": lease_until})


def _from_now(seconds: float) -> str | None:
    return serializers.timestamp(datetime.now(UTC) + timedelta(seconds=seconds))


@router.add("POST", "v1/jobs/<id>/release", **HELD, returns={200: "OK", 409: "Error"})
def release(request: HttpRequest, client: APIClient, id: int, token: str, **_: Any) -> HttpResponse:
    """Put a claimed job back without counting the attempt."""
    job = find_job(client, id, token)
    remote_worker(client.name, job.queue).release(job)
    return respond(OK)


@router.add(
    "POST",
    "v1/jobs",
    right="enqueue",
    fields={
        "queue": fields.QUEUE,
        "payload": fields.PAYLOAD,
        "payload_base64": fields.BINARY,
        "delay": fields.duration(least=0),
        "run_at": fields.TIME,
        "max_attempts": fields.integer(0, MOST_ATTEMPTS),
        "priority": fields.integer(-100, 100),
        "job_id": fields.TEXT,
    },
    required=("queue",),
    returns={200: "Enqueued", 201: "Enqueued", 409: "Error"},
)
def enqueue(
    request: HttpRequest,
    client: APIClient,
    queue: str,
    payload: str | None = None,
    payload_base64: bytes | None = None,
    run_at: datetime | None = None,
    max_attempts: int = 0,
    **options: Any,
) -> HttpResponse:
    """Add a job. If the queue already has one with this job_id, answer 200 with its id."""
    if payload_base64 is not None:
        if payload is not None:
            raise QueueError("Send payload or payload_base64, not both.")
        payload = codec.from_binary(payload_base64)
    if run_at and options.get("delay"):
        raise QueueError("Send delay or run_at, not both.")
    if slot_of(options.get("job_id")):
        raise QueueError("This job_id is reserved for a periodic job. Choose another.")
    attempts = max_attempts or conf.current().options(queue).max_attempts
    terms = options_of(queue=queue, max_attempts=attempts, run_after=run_at, **options)
    try:
        job = transitions.enqueue_text(sql.database(), payload or '""', terms)
    except KeyTaken as error:
        owner = "a task" if error.task else "another tenant's job"
        text = f"This job_id belongs to {owner} in queue {queue}. Choose another."
        raise Refused(409, text) from None
    return respond({"id": job.id}, 201 if job.created else 200)


@router.add(
    "GET",
    "v1/jobs",
    right="manage",
    fields={
        "queue": fields.or_blank(fields.QUEUE),
        "state": fields.or_blank(fields.choice(*serializers.STATES)),
        "after": fields.url_integer(0),
        "limit": fields.url_integer(1),
    },
    returns={200: "Jobs"},
)
def list_jobs(
    request: HttpRequest,
    client: APIClient,
    queue: str = "",
    state: str = "",
    after: int = 0,
    limit: int = 100,
) -> HttpResponse:
    """List up to 1,000 jobs in the order of their ids."""
    jobs = visible_jobs(client, queue).filter(pk__gt=after)
    if state:
        jobs = jobs.filter(serializers.STATES[state])
    return respond({"jobs": serializers.job_list(jobs, min(limit, MAX_PAGE))})


@router.add("GET", "v1/jobs/<id>", right="manage", returns={200: "Job"})
def get_job(request: HttpRequest, client: APIClient, id: int) -> HttpResponse:
    """Return a job in any state."""
    found = serializers.job_list(visible_jobs(client).filter(pk=id), 1)
    if not found:
        raise JobNotFound(f"There is no job {id} in the queues of client {client.name}.")
    return respond(found[0])


@router.add("DELETE", "v1/jobs/<id>", right="manage", returns={200: "OK"})
def delete_job(request: HttpRequest, client: APIClient, id: int) -> HttpResponse:
    """Delete a job in any state."""
    if not transitions.delete(visible_jobs(client).filter(pk=id)):
        raise JobNotFound(f"There is no job {id} in the queues of client {client.name}.")
    return respond(OK)


@router.add("POST", "v1/jobs/<id>/retry", right="manage", returns={200: "OK"})
def retry_job(request: HttpRequest, client: APIClient, id: int) -> HttpResponse:
    """Requeue a dead job with its attempts reset."""
    if not transitions.requeue(visible_jobs(client).filter(pk=id, state=State.DEAD)):
        raise JobNotFound(f"There is no dead job {id} in the queues of client {client.name}.")
    return respond(OK)


@router.add(
    "POST",
    "v1/retry",
    right="manage",
    fields={
        "queue": fields.or_blank(fields.QUEUE),
        "state": fields.or_blank(fields.choice("dead")),
    },
    returns={200: "Retried"},
)
def retry(request: HttpRequest, client: APIClient, queue: str = "", **_: Any) -> HttpResponse:
    """Requeue the dead jobs of one queue, or of all the client's queues."""
    jobs = visible_jobs(client, queue).filter(state=State.DEAD).exclude(UNWANTED_DEAD)
    return respond({"retried": transitions.requeue(jobs)})


@router.add(
    "POST",
    "v1/purge",
    right="manage",
    fields={"queue": fields.or_blank(fields.QUEUE), "state": fields.choice("dead", "done")},
    required=("state",),
    returns={200: "Purged"},
)
def purge(request: HttpRequest, client: APIClient, state: str, queue: str = "") -> HttpResponse:
    """Delete the dead or done jobs of one queue, or of all the client's queues."""
    return respond({"deleted": transitions.delete(visible_jobs(client, queue), states=[state])})


@router.add("GET", "v1/stats", right="manage", returns={200: "Stats"})
def stats(request: HttpRequest, client: APIClient) -> HttpResponse:
    """Count the jobs in each of the client's queues."""
    return respond({"queues": serializers.queue_list(visible_jobs(client))})


@router.add("GET", "v1/health", right=None, returns={200: "Health"})
def health(request: HttpRequest) -> HttpResponse:
    """Report that the server is up, without querying the database."""
    return respond({"ok": True, "version": __version__, "format_version": FORMAT_VERSION})


@router.add("GET", "v1/openapi.json", right=None, returns={200: "OpenAPI"})
def schema(request: HttpRequest) -> HttpResponse:
    """Return the OpenAPI description of this API."""
    return respond(openapi.document(router, request.path.removesuffix("/v1/openapi.json") or "/"))
