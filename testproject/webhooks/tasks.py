import asyncio
import base64
import hmac
import json
import time
from datetime import timedelta

import httpx
from django.db import transaction
from django.utils import timezone
from django.utils.http import parse_http_date_safe

from django_nobroker import Job, Limit, Retry, Snooze, task

from .models import Endpoint, Message

# Loading the certificates is slow, so do it once.
SSL_CONTEXT = httpx.create_ssl_context()
WAITS = [5, 300, 1800, 2 * 3600, 5 * 3600, 10 * 3600]
# The last two come from a bad host name and a bad port.
ENDPOINT_ERRORS = (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError, ExceptionGroup)


@transaction.atomic
def publish(endpoint, event):
    Endpoint.objects.select_for_update().get(pk=endpoint.pk)
    message = endpoint.message_set.create(body=json.dumps(event))
    deliver.using(subject=endpoint).enqueue(str(endpoint.pk), message.pk)


@task(
    max_attempts=20,
    backoff=WAITS,
    queue_name="webhooks",
    limit=Limit(1, key="endpoint:{endpoint_id}"),
    ordered="endpoint:{endpoint_id}",
)
def deliver(endpoint_id, message_id):
    # On a replica, a new message would look deleted.
    messages = Message.objects.using("default").select_related("endpoint").filter(pk=message_id)
    if message := messages.filter(delivered=False, endpoint__enabled=True).first():
        try:
            send(message)
        except Snooze:
            record_failure(endpoint_id)
            raise
        except ENDPOINT_ERRORS as error:
            record_failure(endpoint_id)
            if isinstance(error, httpx.HTTPStatusError) and error.response.status_code == 410:
                Endpoint.objects.filter(pk=endpoint_id).update(enabled=False)
            raise Retry(repr(error)) from None
        messages.update(delivered=True)
        record_success(endpoint_id)


def send(message):
    response = post(message)
    status = response.status_code
    if status == 429 or (status == 503 and "Retry-After" in response.headers):
        raise Snooze(retry_after(response), pause=f"limit:endpoint:{message.endpoint_id}")
    response.raise_for_status()


def post(message):
    return asyncio.run(post_in_time(message.endpoint.url, message.body, get_headers(message)))


async def post_in_time(url, body, headers):
    async with (
        asyncio.timeout(20),
        httpx.AsyncClient(verify=SSL_CONTEXT, timeout=None) as client,
        client.stream("POST", url, content=body, headers=headers) as response,
    ):
        return response


def get_headers(message):
    timestamp = str(int(time.time()))
    key = base64.b64decode(message.endpoint.secret.removeprefix("whsec_"))
    digest = hmac.digest(key, f"{message.uid}.{timestamp}.{message.body}".encode(), "sha256")
    return {
        "Content-Type": "application/json",
        "webhook-id": str(message.uid),
        "webhook-timestamp": timestamp,
        "webhook-signature": "v1," + base64.b64encode(digest).decode(),
    }


def retry_after(response):
    header = response.headers.get("Retry-After", "")
    if header.isdecimal():
        seconds = float(header)
    elif date := parse_http_date_safe(header):
        seconds = date - time.time()
    else:
        seconds = 60
    return min(max(seconds, 1), 3600)


def record_failure(endpoint_id):
    now = timezone.now()
    endpoints = Endpoint.objects.filter(pk=endpoint_id)
    endpoints.filter(failing_since=None).update(failing_since=now)
    endpoints.filter(failing_since__lt=now - timedelta(days=3)).update(enabled=False)


def record_success(endpoint_id):
    Endpoint.objects.filter(pk=endpoint_id, failing_since__isnull=False).update(failing_since=None)


@transaction.atomic
def replay(endpoint):
    Endpoint.objects.filter(pk=endpoint.pk).update(enabled=True, failing_since=None)
    Job.objects.about(endpoint).cancel()
    for message in endpoint.message_set.using("default").filter(delivered=False).order_by("pk"):
        deliver.using(subject=endpoint).enqueue(str(endpoint.pk), message.pk)


@task
def check_deliveries():
    hour_ago = timezone.now() - timedelta(hours=1)
    active = Endpoint.objects.filter(enabled=True, message__created_at__gte=hour_ago)
    customers = active.values("customer").distinct()
    failing = customers.filter(failing_since__isnull=False).count()
    if failing >= 3 and failing > customers.count() / 2:
        raise RuntimeError(f"Webhooks are failing for {failing} customers.")
