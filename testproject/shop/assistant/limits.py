"""Keeps the jobs of all workers within the API's limits."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import asynccontextmanager
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.core.cache import cache
from django.db import transaction
from django.utils import timezone
from openai import RateLimitError

from django_nobroker import Limit, Rate, Snooze

from .models import Budget

API_RATE = Rate(300, per=60, key="llm")
BULK_RATE = Rate(200, per=60, key="llm-bulk")
BULK_LIMITS = [Limit(10, key="llm-jobs:{customer}"), Limit(50, key="llm-jobs")]

TOKENS_PER_MINUTE = 100_000
TOKENS_PER_KEY = 90_000
MAX_TOKENS = 500


@sync_to_async
def charge(key, amount, per_minute):
    # Outside the transaction, where the first calls would deadlock on MySQL.
    Budget.objects.get_or_create(key=key)
    with transaction.atomic():
        budget = Budget.objects.select_for_update().get(key=key)
        now = timezone.now()
        turn = max(budget.free_at, now)
        budget.free_at = turn + timedelta(minutes=amount / per_minute)
        budget.save()
    return (turn - now).total_seconds()


unused = Counter()


def estimate(prompt):
    return len(prompt) // 4 + MAX_TOKENS


async def spend(job, key, tokens, is_chat):
    await asyncio.sleep(await charge(key, tokens - unused.pop(key, 0), TOKENS_PER_KEY))
    wait = await charge("all", tokens - unused.pop("all", 0), TOKENS_PER_MINUTE)
    if not is_chat:
        await asyncio.sleep(wait)
    if job.stopping:
        raise Snooze(0)


def settle(key, prompt, usage):
    if usage:
        unused.update(dict.fromkeys([key, "all"], estimate(prompt) - usage.total_tokens))


answered = threading.Event()


@asynccontextmanager
async def pause_at_429():
    if answered.is_set():
        answered.clear()
        await cache.adelete("llm-429")
    try:
        yield
    except RateLimitError as error:
        if time.time() - await cache.aget_or_set("llm-429", time.time(), None) > 600:
            raise
        header = error.response.headers.get("Retry-After", "")
        raise Snooze(int(header) if header.isdecimal() else 20, pause="llm") from None
    answered.set()
