"""Every documented way to define a task or a handler, and what they call while they run."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any, assert_type

from django.contrib.auth.models import User
from django.db import transaction
from django.dispatch import receiver
from django.tasks import task as django_task

from django_nobroker import (
    BackoffPolicy,
    Batch,
    Job,
    JobTimeout,
    Limit,
    MessageTimeout,
    Queue,
    Rate,
    Reject,
    Retry,
    Snooze,
    TaskContext,
    Unique,
    many,
    policy,
    task,
)
from django_nobroker.signals import job_dead


@task
def add(a: int, b: int = 0) -> int:
    return a + b


@task()
async def fetch(url: str) -> str:
    return url


@task(queue_name="emails", max_attempts=5, timeout=30)
def send_welcome(user_id: int) -> None:
    User.objects.get(pk=user_id).email_user("Welcome", "Hello!")


@task
def export_failed(dead_id: int) -> None: ...


@task(
    priority=5,
    backend="default",
    backoff=BackoffPolicy(base=5.0),
    atomic=True,
    retry_on=(OSError, ValueError),
    dead_on=LookupError,
    timeout=timedelta(minutes=5),
    forward_to="default",
    on_dead=export_failed,
    typed=True,
    expires=timedelta(hours=1),
)
def remind(due: date, amounts: list[Decimal]) -> str:
    return f"Please pay {sum(amounts)} by {due}."


@task(limit=Limit(2, key="shop:{shop_id}"), rate=Rate(100, per=60), unique=Unique(debounce=5))
def sync(shop_id: int) -> None:
    if shop_id < 0:
        raise Reject("No such shop")
    if shop_id == 0:
        raise Retry("Busy", delay=60)
    raise Snooze(timedelta(minutes=5))


@task(limit=[Limit(2, key="shop:{shop_id}"), Limit(20, key="erp")], rate=[Rate(100, key="erp")])
def push(shop_id: int) -> None:
    raise Snooze(60, pause="erp") if shop_id else Snooze(0, pause=True)


@task(ordered="account:{account_id}")
@policy(backoff={"base": 0})
def book(account_id: int) -> None: ...


WAITS = [5, 300, 1800]


@task(backoff=WAITS, dead_on=(JobTimeout, MessageTimeout))
def deliver() -> None: ...


@django_task(queue_name="emails")
@policy(max_attempts=5)
def reusable(address: str) -> None: ...


def double(number: int) -> int:
    return 2 * number


@task(takes_context=True)
def import_rows(context: TaskContext, rows: list[str]) -> int:
    job = assert_type(context.job, Job)
    assert_type(context.task_result.id, str)
    assert_type(job.batch, Batch | None)
    assert_type(job.scheduled_for, datetime | None)
    if job.lease_lost or job.stopping or job.attempts == job.max_attempts:
        return 0
    Queue(job.queue).progress(job, 0.5, "half way")
    with job.each(User.objects.select_for_update(), 500) as users:
        for user in users:
            assert_type(user, User)
    with job.each(rows, name="rows") as lines:
        for chunk in lines.chunks():
            assert_type(chunk, list[str])
    job.step("double", double, len(rows))
    job.receive("approval", timeout=timedelta(days=7))
    job.sleep("pause", timedelta(days=3))
    for dependency in job.dependencies():
        assert_type(dependency.id, int)
    return context.attempt


@task(takes_context=True, queue_name="imports")
async def import_later(context: TaskContext) -> None:
    await context.job.astep("double", double, 1)
    await context.job.aremember("again", double, 1)
    await context.job.areceive("approval", timeout=60)
    async with context.job.each(User.objects.all()) as users:
        async for user in users:
            assert_type(user, User)
    await context.job.asleep("pause", 60)
    assert_type(await context.job.abatch(), Batch | None)
    async for dependency in context.job.adependencies():
        assert_type(dependency.state, str)


@policy(timeout=60, on_dead="failures")
def record(job: Job) -> None:
    with transaction.atomic():
        User.objects.filter(pk=job.payload["user"]).update(is_active=True)
        Queue(job.queue).ack(job)


class TenantMiddleware:
    metadata_roles = {"tenant": "owner"}

    def enqueue(self, metadata: dict[str, Any]) -> None:
        metadata["tenant"] = "a"

    @contextmanager
    def run(self, job: Job) -> Iterator[None]:
        assert_type(job.metadata, dict[str, Any])
        yield


@receiver(job_dead)
def tell_support(sender: type[Job], job: Job, error: BaseException, **kwargs: Any) -> None:
    print(job.id, job.queue, job.last_error)
    for attempt in job.failed_attempts.all():
        print(attempt.number, attempt.traceback)


@task(max_attempts=3)
@many(500, wait=1)
def index_products(ids: list[int]) -> dict[int, Exception]:
    return {pk: Reject() for pk in ids if pk < 0}


@task
@many(100)
async def push_all(tokens: list[str]) -> None: ...


index_products.enqueue(1)
push_all.using(priority=5).enqueue("token")
