"""Every documented call that enqueues, reads, changes or tests jobs."""

from datetime import date, timedelta
from decimal import Decimal
from typing import assert_type

from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.models import User
from django.test import TestCase
from django.utils import timezone

from django_nobroker import (
    BackoffPolicy,
    Batch,
    Job,
    Limit,
    Queue,
    QueueStats,
    Rate,
    Unique,
    Worker,
    WorkerStats,
    aforget,
    aforget_tenant,
    aschedule,
    asend,
    async_wait,
    aunschedule,
    forget,
    forget_tenant,
    schedule,
    send,
    transitions,
    unschedule,
    wait,
)
from django_nobroker.admin import RelatedJobsMixin
from django_nobroker.testing import (
    JobAssertions,
    advance,
    enqueue_periodic,
    enqueued,
    run_due,
    run_interrupted,
)

from .tasks import add, book, fetch, import_rows, record, remind, reusable, send_welcome, sync


def enqueue_tasks(user: User) -> None:
    result = add.enqueue(1, b=2)
    result.refresh()
    assert_type(result.return_value, int)
    assert_type(wait(result, timeout=10).return_value, int)
    assert_type(add.get_result(result.id).return_value, int)
    assert_type(add.call(1), int)
    assert_type(import_rows.enqueue(["a"]).return_value, int)
    remind.enqueue(date(2030, 5, 1), [Decimal("9.90")])
    reusable.enqueue("ann@example.org")

    send_welcome.using(subject=user, job_id="welcome", expires=60).enqueue(user.pk)
    send_welcome.using(subject="auth.user:1").using(priority=5).enqueue_on_commit(1)
    send_welcome.using(run_after=timezone.now(), queue_name="a", backend="default").enqueue(1)
    assert_type(add.enqueue_many([([1], {}), ((2,), {"b": 3})])[0].return_value, int)
    add.enqueue_many(([number], {}) for number in range(10))
    add.get_backend().enqueue_many(add, [([1], {})])

    sync.using(limit=Limit(1), rate=Rate(1, per=timedelta(minutes=1)), unique=Unique()).enqueue(1)
    sync.using(limit=[Limit(1), Limit(2, key="a")], rate=False, unique=False).enqueue(1)
    book.using(ordered="all").enqueue(1)

    assert_type(send(result, "approval", {"by": user.pk}), int)
    send(result.id, "approval")
    send(Job.objects.filter(queue="a"), "approval", using="default")


def enqueue_workflow(user: User) -> None:
    first = add.enqueue(1)
    with Batch(name="Import", subject=user) as batch:
        add.using(batch=batch, after=first).enqueue(1)
        add.using(after=batch, after_ended=[first]).enqueue(1)
    assert_type(Batch(batch.id).progress().done, int)
    assert_type(Batch.about(user), list[Batch])
    assert_type(batch.cancel(terminate=True) + batch.retry(cancelled=True) + batch.skip(), int)
    assert_type(batch.jobs.filter(state="dead").retry(), int)


async def enqueue_from_async_code() -> None:
    result = await add.aenqueue(1)
    await result.arefresh()
    assert_type((await async_wait(result, timeout=10)).return_value, int)
    assert_type((await add.aenqueue_many([([1], {})]))[0].id, str)
    await fetch.using(subject="site").aenqueue("https://example.org")
    await send_welcome.aenqueue_on_commit(1)
    assert_type(await Queue().aenqueue({"a": 1}, priority=1), Job)
    assert_type(await Queue().aenqueue_many([1, 2]), list[Job])
    await Queue().aenqueue_on_commit(1)
    assert_type((await Batch().aprogress()).total, int)
    assert_type(await Batch.aabout("a"), list[Batch])
    assert_type(await Batch().acancel() + await Job.objects.filter(queue="a").acancel(), int)
    # The Django plugin of mypy copies only real methods to a manager, not attributes.
    assert_type(await Job.objects.acancel(), int)
    assert_type(await asend(result, "approval", True), int)


def use_a_queue(user: User) -> None:
    with Queue("emails", using="default", max_attempts=3, backoff=BackoffPolicy()) as queue:
        job = queue.enqueue({"a": 1}, delay=60, job_id="a", subject=user, limit=Limit(1))
        assert_type(job.created, bool)
        assert_type(wait(job, timeout=timedelta(seconds=1)), Job)
        queue.enqueue_many(range(5), rate=Rate(2, per=60), after=job)
        queue.enqueue_on_commit("a", expires=timedelta(hours=1))
        assert_type(queue.get("a"), Job)
        assert_type(queue.stats(), QueueStats)
        assert_type(queue.list_jobs("ready", limit=5) + queue.dlq() + queue.lease(2), list[Job])
        if leased := queue.lease_one(visibility_timeout=60):
            queue.nack(queue.extend(leased, 60), error="No route", delay=0)
        assert_type(queue.requeue_dead(id=job.id) + queue.purge(), int)
        assert_type(queue.cancel(id=job.id, terminate=True), bool)
        assert_type(queue.compact().describe(), str)
    Queue("emails", backoff={"base": 5})
    Queue("emails", backoff=(5, 0.5, timedelta(hours=1)))


async def use_a_queue_from_async_code() -> None:
    async with Queue("emails") as queue:
        assert_type(await queue.aget(id=1), Job)
        assert_type(await queue.astats(), QueueStats)
        assert_type(await queue.alist_jobs("ready") + await queue.adlq(limit=5), list[Job])
        assert_type(await queue.alease(count=2), list[Job])
        if job := assert_type(await queue.alease_one(visibility_timeout=60), Job | None):
            await queue.aprogress(job, 0.5, note="Halfway")
            assert_type(await queue.anack(await queue.aextend(job, 60), error="No route"), Job)
            await queue.aack(job)
        assert_type(await queue.arequeue_dead() + await queue.apurge(), int)
        assert_type(await queue.acancel("a", terminate=True), bool)
        assert_type(await queue.apause(by="ann") and await queue.aresume(), bool)
        assert_type((await queue.acompact()).removed, int)
    await queue.aclose()


class AuditedQueue(Queue):
    async def aack(self, job: Job) -> None:
        await super().aack(job)


def select_jobs() -> None:
    assert_type(Job.objects.about("auth.user:1").first(), Job | None)
    assert_type(Job.objects.filter(queue="emails").delayed().count(), int)
    assert_type(Job.objects.using("default").exclude(task="").blocked().get().is_blocked, bool)
    assert_type(Queue().jobs.due().get().survivor(), Job)
    jobs = Job.objects.filter(subject="newsletter:7")
    assert_type(jobs.cancel(terminate=True) + jobs.retry(delay=5, spread=60) + jobs.run_now(), int)
    assert_type(jobs.skip() + jobs.rerun(), int)
    assert_type(transitions.requeue(Job.objects.dead(), spread=600), int)
    assert_type(transitions.edit(Job.objects.filter(queue="a"), run_now=True), int)
    assert_type(transitions.delete(Job.objects.all(), states=["dead"]), int)
    assert_type(transitions.pause("default", "emails", by="ann"), bool)
    assert_type(transitions.resume("default", "emails"), bool)
    transitions.pause_key("default", "erp", 60, by="ann")
    transitions.resume_key("default", "erp")
    transitions.resize_key("default", "erp", 5)


def everyday_calls(user: User, job: Job) -> None:
    schedule("digest:1", send_welcome, args=[1], cron="0 7 * * *", timezone="Europe/Berlin")
    schedule("sync", queue="sync", payload={"all": True}, every=timedelta(hours=1))
    schedule("plan:1", send_welcome, every="1 month", start=timezone.now(), end=None, catch_up=60)
    assert_type(unschedule("sync"), bool)
    schedule("digest:2", send_welcome, args=[2], every=60, subject=user)
    assert_type(forget(user), tuple[int, dict[str, int]])
    assert_type(forget_tenant(7), tuple[int, dict[str, int]])
    result = add.using(timeout=600).enqueue(1)
    queue = Queue("emails")
    queue.enqueue("a", timeout=timedelta(minutes=1))
    job.set_progress(0.5, "Resizing")
    assert_type(queue.pause() and queue.resume(), bool)
    assert_type(queue.cancel(result) or queue.cancel(job) or queue.cancel(id=result.id), bool)
    assert_type(queue.requeue_dead(result), int)
    assert_type(wait(result.id, timeout=1), Job)
    assert_type(Job.objects.filter(subject=user).reschedule(timezone.now()), int)


async def everyday_calls_from_async_code(user: User, job: Job) -> None:
    await aschedule("digest:1", "sample.tasks.send_welcome", kwargs={"pk": 1}, every=60)
    assert_type(await aunschedule("digest:1"), bool)
    assert_type(await aforget("customer:7"), tuple[int, dict[str, int]])
    assert_type(await aforget_tenant("acme"), tuple[int, dict[str, int]])
    await job.aset_progress(1)
    assert_type(await Job.objects.filter(subject__in=[user]).areschedule(timezone.now()), int)


def run_a_worker() -> None:
    worker = Worker("emails", record, concurrency=4, max_jobs=10, idle_timeout=1)
    assert_type(worker.run(), WorkerStats)
    worker.stop(at_once=True)


class CustomerAdmin(RelatedJobsMixin, UserAdmin[User]):
    jobs_shown = 20


class WelcomeTests(JobAssertions, TestCase):
    def test_welcome(self) -> None:
        self.assertNothingEnqueued()
        self.assertEnqueued(send_welcome, args=[1], kwargs={}, count=1)
        self.assertEnqueued("emails", {"a": 1})
        assert_type(enqueued(send_welcome, state="done"), list[Job])
        assert_type(run_due(ignore_rates=True, skip_delays=True, time_out=True), WorkerStats)
        advance(timedelta(days=3))
        advance(60, using="default")
        assert_type(enqueue_periodic("digest:1", at=timezone.now()), list[Job])
        assert_type(run_interrupted("emails", record), WorkerStats)
