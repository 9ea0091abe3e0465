"""forget() and forget_tenant() leave nothing of somebody in any table, and take nobody else's."""

import logging
import threading
from contextlib import suppress
from datetime import UTC, datetime
from unittest import mock, skipUnless
from uuid import UUID

from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group, User
from django.db import DatabaseError, connection, connections, transaction
from django.db.models.signals import post_delete
from django.test import TestCase, TransactionTestCase, override_settings, skipUnlessDBFeature, tag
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
    aforget_tenant,
    forget,
    forget_tenant,
    policy,
    schedule,
    send,
    task,
)
from django_nobroker.log import JobLogHandler
from django_nobroker.models import AttemptLog, BatchRecord, KeyControl, Message, Schedule, Step
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import enqueue_periodic, run_due
from django_nobroker.transitions import belongings
from tests.support import owners
from tests.support.ledger import LedgerMixin
from tests.support.work import DEADLINE, Background, Quiet, eventually, states, work, worker

TAGS = ["locks", "writes"]
ABOUT = {"subject": "user:{who}"}
HOUR = 3600
TABLES = ("attempt", "batch", "job", "key", "log", "message", "schedule", "step", "ticket")
EVERYWHERE = {"django_admin_log", *(f"nobroker_{name}" for name in TABLES)}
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


def rows_with(mark):
    """Return the rows that contain a text, for each table of the whole database that has any."""
    found = {}
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            cursor.execute(f"SELECT * FROM {connection.ops.quote_name(table)}")
            if rows := {str(row) for row in cursor.fetchall() if mark in str(row)}:
                found[table] = rows
    return found


def places_with(mark):
    return set(rows_with(mark))


def enqueue_as(tenant, **options):
    with owners.caller(tenant=tenant):
        return Queue().enqueue(1, **options)


def save_log(job):
    AttemptLog.objects.create(
        job=job.pk, fence=1, attempt=1, leased_at=datetime.now(UTC), text="[]"
    )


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

    @tag("lengthy")
    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_no_table_names_a_user_who_has_used_every_feature(self):
        logger.addHandler(handler := JobLogHandler())
        self.addCleanup(logger.removeHandler, handler)
        self.client.force_login(User.objects.create_superuser("operator"))
        for who in ("berta77", "anna88"):
            self.use_every_feature(who)
        self.assertEqual(places_with("berta77"), EVERYWHERE)

        deleted = forget("user:berta77")

        self.assertEqual(deleted, (11, {"nobroker.Job": 9, "nobroker.Schedule": 2}))
        self.assertEqual((places_with("berta77"), places_with("anna88")), (set(), EVERYWHERE))
        self.assertContains(self.client.get(reverse("admin:index")), "(forgotten)")

    @skipUnless(SUPPORTED, "needs a tasks framework")
    @tag("lengthy")
    @owners.using(owners.Middleware)
    def test_no_table_names_a_tenant_that_has_used_every_feature(self):
        logger.addHandler(handler := JobLogHandler())
        self.addCleanup(logger.removeHandler, handler)
        self.client.force_login(User.objects.create_superuser("operator"))
        for tenant in ("acme77", "globex88"):
            with owners.caller(tenant=tenant):
                self.use_every_feature(tenant)
                unrelated.using(rate=Rate(1, per=HOUR, key="provider")).enqueue(tenant)
        self.assertEqual(places_with("acme77"), EVERYWHERE)
        others = rows_with("globex88")

        forget_tenant("acme77")

        self.assertEqual((rows_with("acme77"), rows_with("globex88")), ({}, others))

    def test_log_goes_although_only_the_workers_have_the_handler(self):
        job = Queue().enqueue(1, subject="user:1")
        save_log(job)
        with mock.patch("django_nobroker.log.is_enabled", return_value=False):
            forget("user:1")
        self.assertFalse(AttemptLog.objects.exists())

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

    @tag("lengthy")
    def test_dependant_is_cancelled_and_a_shared_batch_goes_on(self):
        queue = Queue()
        with Batch() as batch:
            charge = queue.enqueue("charge", subject="user:1", delay=HOUR, batch=batch)
            other = queue.enqueue("other", batch=batch)
        jobs = [queue.enqueue("ship", after=charge), queue.enqueue("sum", after_ended=batch)]
        forget("user:1")
        run_due(handler=lambda job: None)
        self.assertEqual(states(other, *jobs), ["done", "cancelled", "done"])

    @tag("lengthy")
    def test_recent_start_still_counts_towards_a_shared_rate(self):
        rate = Rate(1, per=HOUR, key="provider")
        jobs = [Queue().enqueue(1, subject=name, rate=rate) for name in ("user:1", "user:2")]
        run_due(handler=lambda job: None)
        forget("user:1")
        run_due(handler=lambda job: None)
        self.assertEqual(states(*jobs), [None, "ready"])

    @tag("lengthy")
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


@owners.using(owners.Middleware)
class TenantTests(Quiet, TestCase):
    def remaining(self, *columns):
        """Store a job with each metadata column, forget three tenants, and return the rest."""
        for text in columns:
            Job.objects.filter(pk=Queue().enqueue(1).pk).update(metadata_text=text)
        for tenant in ("acme", "müller/ag", 7):
            forget_tenant(tenant)
        return tuple(Job.objects.order_by("pk").values_list("metadata_text", flat=True))

    def test_each_spelling_of_the_tenant_is_found(self):
        columns = (
            '{"tenant":"acme"}',
            '{"user": 1, "tenant" :\n"acme"}',
            r'{"\u0074enant":"\u0061cme"}',
            r'{"tenant":"m\u00fcller\/ag"}',
            '{"tenant":"müller/ag"}',
            '{"tenant":"7"}',
            '{"tenant": 7}',
        )
        self.assertEqual(self.remaining(*columns), ())

    def test_similar_tenants_are_spared(self):
        columns = (
            '{"tenant":"acme2"}',
            '{"tenant":"ACME"}',
            '{"tenant":"acme "}',
            '{"tenant":70}',
            '{"tenant":["7","8"]}',
            '{"org":"acme"}',
            '{"tenant":"globex","request":{"tenant":"acme"}}',
            '{"tenant":"acme"',
            None,
        )
        self.assertEqual(self.remaining(*columns), columns)

    def test_async_form_takes_a_uuid(self):
        enqueue_as(str(UUID(int=1)))
        self.assertEqual(async_to_sync(aforget_tenant)(UUID(int=1)), (1, {"nobroker.Job": 1}))

    @override_settings(TENANT_APPS=["shop"])
    def test_value_that_is_no_tenant_is_refused(self):
        for value in (None, "", "\0", True, ["acme"], User(pk=1), "public"):
            self.assertRaisesMessage(QueueError, "forget_tenant()", forget_tenant, value)

    def test_caller_with_another_tenant_is_refused(self):
        job = enqueue_as(7)
        for tenant in (70, ["7", "8"]):
            with owners.caller(tenant=tenant):
                self.assertRaisesMessage(QueueError, "Another tenant", forget_tenant, 7)
        self.assertEqual(states(job), ["ready"])

    def test_schedule_that_the_settings_have_taken_over_stays(self):
        with owners.caller(tenant="acme"):
            schedule("report", queue="default", every=HOUR)
        Schedule.objects.update(from_settings=True)
        self.assertEqual(forget_tenant("acme"), (0, {}))

    def test_job_of_somebody_else_about_the_tenants_job_stays(self):
        audit = enqueue_as(None, subject=enqueue_as("acme"))
        self.assertEqual((forget_tenant("acme")[0], states(audit)), (1, ["ready"]))

    def test_batch_keeps_its_name_if_it_has_other_jobs(self):
        for name, tenants in {"own": ["acme"], "shared": ["acme", None], "other": [None]}.items():
            with Batch(name=name) as batch:
                for tenant in tenants:
                    enqueue_as(tenant, batch=batch)
        forget_tenant("acme")
        names = BatchRecord.objects.values_list("name", flat=True)
        self.assertCountEqual(names, ["", "shared", "other"])

    @mock.patch.object(belongings, "CHUNK", 2)
    def test_jobs_that_wait_for_each_other_go_in_several_chunks(self):
        job = enqueue_as("acme")
        for _ in range(4):
            job = enqueue_as("acme", after=job)
        self.assertEqual((forget_tenant("acme")[0], places_with("acme")), (5, set()))


@tag("lengthy", "any-database")
@owners.using(owners.Middleware)
class SecondDatabaseTests(LedgerMixin, TestCase):
    def test_tenant_goes_from_each_job_database(self):
        for backend in ("default", "books"):
            for tenant in ("acme", "globex"):
                with owners.caller(tenant=tenant):
                    unrelated.using(backend=backend).enqueue()
        self.assertEqual(forget_tenant("acme"), (2, {"nobroker.Job": 2}))
        for alias in ("default", "ledger"):
            self.assertEqual(Job.objects.using(alias).get().metadata, {"tenant": "globex"})


class WorkerTests(ForgettingCases, TransactionTestCase):
    def test_log_that_is_saved_before_the_commit_goes(self):
        job = Queue().enqueue(1, subject="user:1")
        with transaction.atomic():
            forget("user:1")
            save_log(job)
        self.assertFalse(AttemptLog.objects.exists())

    @skipUnlessDBFeature("has_select_for_update_nowait")
    @owners.using(owners.Middleware)
    def test_tenants_schedules_are_locked_before_its_jobs_are_searched(self):
        def try_to_lock():
            with suppress(DatabaseError), transaction.atomic():
                free.extend(Schedule.objects.select_for_update(nowait=True))
            connections.close_all()

        def search(rows, tenant):
            thread = threading.Thread(target=try_to_lock)
            thread.start()
            thread.join(DEADLINE)
            return original(rows, tenant)

        original, free = belongings._keys_with_tenant, []
        with owners.caller(tenant="acme"):
            schedule("report", queue="default", every=HOUR)
        with mock.patch.object(belongings, "_keys_with_tenant", search):
            forget_tenant("acme")
        # Only the search for the schedules themselves came before the lock.
        self.assertEqual(len(free), 1)

    @owners.using(owners.Middleware)
    def test_running_job_of_a_forgotten_tenant_leaves_nothing_when_it_fails(self):
        running, forgotten = threading.Event(), threading.Event()

        def handler(job):
            running.set()
            forgotten.wait(DEADLINE)
            raise ValueError("acme")

        enqueue_as("acme")
        with Background(worker(handler)) as background:
            self.assertTrue(running.wait(DEADLINE))
            forget_tenant("acme")
            forgotten.set()
            background.wait()
        self.assertEqual(places_with("acme"), set())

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
