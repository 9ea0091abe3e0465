"""Keeps the jobs of all workers within the API's limits."""

import time
from contextlib import asynccontextmanager
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.core.cache import cache
from django.db import transaction
from django.utils import timezone
from openai import RateLimitError

from django_nobroker import Rate, Snooze

from .models import Budget

API_RATE = Rate(300, per=60, key="llm")
BULK_RATE = Rate(200, per=60, key="llm-bulk")
TOKENS_PER_MINUTE = 600_000


@sync_to_async
def spend(tokens):
    # Outside the transaction, where the first calls would deadlock on MySQL.
    Budget.objects.get_or_create(pk=1)
    with transaction.atomic():
        budget = Budget.objects.select_for_update().get(pk=1)
        now = timezone.now()
        if budget.free_at > now + timedelta(seconds=10):
            raise Snooze(budget.free_at - now, pause="llm")
        share = timedelta(minutes=tokens / TOKENS_PER_MINUTE)
        budget.free_at = max(budget.free_at, now) + share
        budget.save()


@asynccontextmanager
async def pause_at_429(job):
    try:
        yield
    except RateLimitError as error:
        refused_since = await cache.aget_or_set("llm-429", time.time(), None)
        if job.snoozes >= 5 or time.time() - refused_since > 600:
            raise
        header = error.response.headers.get("Retry-After", "")
        raise Snooze(int(header) if header.isdecimal() else 20, pause="llm") from None
    await cache.adelete("llm-429")
