"""forget() leaves nothing of a subject in any table, and takes nothing of anybody else's."""

import logging
import threading
from contextlib import suppress
from datetime import UTC, datetime
from unittest import skipUnless

from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group, User
from django.db import connection, transaction
from django.db.models.signals import post_delete
from django.test import TestCase, TransactionTestCase, skipUnlessDBFeature
from django.urls import reverse

from django_nobroker import (
    Batch,
    Job,
    Limit,
    Queue,
    QueueError,
    Rate,
    Unique,
    aforget,
    forget,
    policy,
    schedule,
    send,
    task,
)
from django_nobroker.log import JobLogHandler
from django_nobroker.models import KeyControl, Message, Schedule, Step
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import enqueue_periodic, run_due
from tests.support import owners
from tests.support.work import DEADLINE, Background, Quiet, eventually, states, work, worker

TAGS = ["locks", "writes"]
ABOUT = {"subject": "user:{who}"}
HOUR = 3600
logger = logging.getLogger(__name__)
logger.setLevel(logging.INFO)


@task(takes_context=True, **ABOUT)
def resumable(context, who):
    job = context.job
    logger.info("Hello, %s.", who)
    job.set_progress(0.5, who)
    job.remember(f"crm {who}", lambda: who)
    job.receive(f"reply {who}")
    job.sleep("later", HOUR)


@task
def quote(dead_id):
    return Job.objects.get(pk=dead_id).payload


@task(max_attempts=1, job_id="fail-{who}", ordered="line-{who}", on_dead=quote, **ABOUT)
def failing(who):
    raise ValueError(who)


@task(limit=Limit(1, key="limit-{who}"), unique=Unique(key="once-{who}"), **ABOUT)
def gated(who):
    return who


@task(**ABOUT)
def plain(who):
    return who


@task
def unrelated(*args):
    pass


def places_with(mark):
    """Return the tables of the whole database that contain a text."""
    found = set()
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            cursor.execute(f"SELECT * FROM {connection.ops.quote_name(table)}")
            if mark in str(cursor.fetchall()):
                found.add(table)
    return found


class ForgettingCases(Quiet):
    def use_every_feature(self, who):
        waiting = resumable.enqueue(who)
        failing.enqueue(who)
        gated.enqueue(who)
        gated.enqueue(who)
        unrelated.using(after=plain.enqueue(who)).enqueue()
        with Batch(name=f"Export for {who}", subject=f"user:{who}") as batch:
            plain.using(batch=batch).enqueue(who)
        schedule(f"digest:{who}", plain, args=[who], every=24 * HOUR)
        schedule(f"report:{who}", unrelated, args=[who], every=24 * HOUR, subject=f"user:{who}")
        enqueue_periodic(at=datetime(2020, 1, 1, tzinfo=UTC))
        run_due()
        send(waiting, f"reply {who}", who)
        run_due()
        action = {"action": "pause", "_selected_action": [f"digest:{who}"]}
        self.client.post(reverse("admin:nobroker_schedule_changelist"), action)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_no_table_names_a_user_who_has_used_every_feature(self):
        logger.addHandler(handler := JobLogHandler())
        self.addCleanup(logger.removeHandler, handler)
        self.client.force_login(User.objects.create_superuser("operator"))
        for who in ("berta77", "anna88"):
            self.use_every_feature(who)
        tables = {"attempt", "batch", "job", "key", "log", "message", "schedule", "step", "ticket"}
        everywhere = {"django_admin_log", *(f"nobroker_{name}" for name in tables)}
        self.assertEqual(places_with("berta77"), everywhere)

        deleted = forget("user:berta77")

        self.assertEqual(deleted, (11, {"nobroker.Job": 9, "nobroker.Schedule": 2}))
        self.assertEqual((places_with("berta77"), places_with("anna88")), (set(), everywhere))
        self.assertContains(self.client.get(reverse("admin:index")), "(forgotten)")

    def test_rollback_keeps_everything(self):
        job = Queue().enqueue(1, subject="user:1")
        send(job, "approval", "yes")
        schedule("digest", queue="default", every=HOUR, subject="user:1")
        with suppress(KeyError), transaction.atomic():
            forget("user:1")
            raise KeyError
        counts = [model.objects.count() for model in (Job, Schedule, Message)]
        self.assertEqual(counts, [1, 1, 1])

    def test_receiver_of_post_delete_forgets_the_deleted_row(self):
        def receiver(instance, **kwargs):
            forget(instance)

        post_delete.connect(receiver, Group)
        self.addCleanup(post_delete.disconnect, receiver, Group)
        groups = [Group.objects.create(name=name) for name in "ab"]
        jobs = [Queue().enqueue(1, subject=group) for group in groups]
        groups[0].delete()
        self.assertEqual(states(*jobs), [None, "ready"])

    def test_dependant_is_cancelled_and_a_shared_batch_goes_on(self):
        queue = Queue()
        with Batch() as batch:
            charge = queue.enqueue("charge", subject="user:1", delay=HOUR, batch=batch)
            other = queue.enqueue("other", batch=batch)
        jobs = [queue.enqueue("ship", after=charge), queue.enqueue("sum", after_ended=batch)]
        forget("user:1")
        run_due(handler=lambda job: None)
        self.assertEqual(states(other, *jobs), ["done", "cancelled", "done"])

    def test_recent_start_still_counts_towards_a_shared_rate(self):
        rate = Rate(1, per=HOUR, key="provider")
        jobs = [Queue().enqueue(1, subject=name, rate=rate) for name in ("user:1", "user:2")]
        run_due(handler=lambda job: None)
        forget("user:1")
        run_due(handler=lambda job: None)
        self.assertEqual(states(*jobs), [None, "ready"])

    def test_job_that_forgets_its_own_subject_goes_only_when_it_succeeds(self):
        def handler(job):
            forget(job.subject)
            1 / (job.attempts - 1)

        for chosen in (handler, policy(atomic=True)(lambda job: handler(job))):
            job = Queue().enqueue(1, subject="user:1")
            work(chosen, max_jobs=1)
            self.assertEqual(states(job), ["ready"])
            Queue().jobs.run_now()
            work(chosen)
            self.assertEqual(states(job), [None])

    def test_delete_removes_checkpoints_and_messages_too(self):
        job = Queue().enqueue(1)
        run_due(handler=lambda job: (job.remember("crm", str), job.sleep("later", HOUR)))
        send(job, "approval", "yes")
        Job.objects.all().delete()
        self.assertEqual((Step.objects.count(), Message.objects.count()), (0, 0))


class InTestCaseTests(ForgettingCases, TestCase):
    def test_subject_is_required(self):
        for subject in (None, "", 7, User()):
            self.assertRaises(QueueError, forget, subject)

    def test_async_form_counts_like_delete(self):
        Queue().enqueue(1, subject="user:1")
        self.assertEqual(async_to_sync(aforget)("user:1"), (1, {"nobroker.Job": 1}))
        self.assertEqual(forget("user:1"), (0, {}))

    def test_subject_of_another_owner_is_refused_unless_the_caller_has_no_owner(self):
        with owners.using(owners.Middleware):
            for name in ("acme", "globex"):
                with owners.caller(org=name):
                    Queue().enqueue(1, subject="customer:7")
            with owners.caller(org="acme"):
                self.assertRaisesMessage(QueueError, "Another owner", forget, "customer:7")
            self.assertEqual(Job.objects.count(), 2)
            self.assertEqual(forget("customer:7")[0], 2)

    def test_schedule_gives_its_subject_to_its_jobs_until_it_is_left_out(self):
        user = User.objects.create(username="berta")
        subjects = []
        for day, options in enumerate([{"subject": user}, {}], 1):
            schedule("digest", queue="default", every=24 * HOUR, overlap=True, **options)
            [job] = enqueue_periodic(at=datetime(2020, 1, day, tzinfo=UTC))
            subjects.append(job.subject)
        self.assertEqual(subjects, [f"auth.user:{user.pk}", "nobroker.schedule:digest"])

    def test_schedule_refuses_a_subject_that_is_no_finished_text(self):
        for subject in (1, "", "user:{pk}"):
            with self.subTest(subject), self.assertRaisesMessage(QueueError, "schedule('digest')"):
                schedule("digest", queue="default", every=HOUR, subject=subject)

    def test_worker_deletes_an_unused_key_although_no_job_has_gates(self):
        Queue().enqueue(1, limit=Limit(1, key="mail:berta"))
        run_due(handler=lambda job: None)
        KeyControl.objects.update(used_at=datetime(2020, 1, 1, tzinfo=UTC))
        work(lambda job: None)
        self.assertFalse(KeyControl.objects.exists())


class WorkerTests(ForgettingCases, TransactionTestCase):
    @skipUnlessDBFeature("has_select_for_update")
    def test_view_that_needs_a_row_of_a_running_chunk_does_not_deadlock(self):
        holding, forgotten = threading.Event(), threading.Event()

        def loop(job):
            with job.each(range(3), 1, name="rows") as rows:
                for row in rows:
                    Group.objects.update(name="locked")
                    if row == 1:
                        holding.set()
                        forgotten.wait(DEADLINE)

        Group.objects.create(name="berta")
        Queue().enqueue(1, subject="user:1")
        with Background(worker(loop, burst=False)):
            self.assertTrue(holding.wait(DEADLINE))
            with transaction.atomic():
                forget("user:1")
                forgotten.set()
                Group.objects.all().delete()
        eventually(lambda: not Step.objects.exists())
        self.assertEqual((Job.objects.count(), Group.objects.count()), (0, 0))
