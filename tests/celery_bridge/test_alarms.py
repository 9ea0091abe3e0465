"""The health check tells a bad job from an outage, whichever kind of worker runs the jobs."""

import json
from datetime import timedelta
from unittest import mock

from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue, task, transitions
from django_nobroker.models import Attempt, Minute, TaskInterval
from django_nobroker.reports import health
from django_nobroker.reports.health import Kind
from django_nobroker.transitions import successors
from django_nobroker.values import metadata
from django_nobroker.values.failures import Failure
from tests.support.work import Quiet, work

from .base import SETTINGS, BridgeMixin
from .project import calls

BAD = -1
ADDRESS = "annabel@example.com"


def call(number):
    if number == BAD or "down" in calls:
        raise ConnectionError("503")


@task
def mail(number):
    call(number)


def handle(job):
    call(job.payload)


def failing():
    kinds = (Kind.FAILING_TASK, Kind.FAILING_QUEUE, Kind.FREQUENT_FAILURES)
    return [each.subject for each in health.check("default").findings if each.kind in kinds]


def pass_two_minutes():
    """Move the failures and the counted minutes back, the oldest minute first."""
    back = timedelta(minutes=2)
    minutes = TaskInterval.objects.filter(minutes=TaskInterval.MINUTE)
    for rows, column in ((minutes, "start"), (Minute.objects.all(), "minute")):
        for pk, time in rows.order_by(column).values_list("pk", column):
            rows.filter(pk=pk).update(**{column: time - back})
    for pk, time in Attempt.objects.values_list("pk", "ended_at"):
        Attempt.objects.filter(pk=pk).update(ended_at=time - back)
    for pk, time in Job.objects.values_list("pk", "created_at"):
        Job.objects.filter(pk=pk).update(created_at=time - back)


@tag("exhaustive")
class OutageTests(BridgeMixin, Quiet, TestCase):
    def run_jobs(self, enqueue, run, numbers, *, retries=0):
        for number in numbers:
            enqueue(number)
        run()
        for _ in range(retries):
            Job.objects.all().run_now()
            run()
        if self.deletes_done:
            transitions.delete(Job.objects.filter(state="done"))
        pass_two_minutes()

    def assert_told_apart(self, subject, enqueue, run=lambda: work(queues=["*"]), **settings):
        for self.deletes_done in (False, True):
            keep = {"KEEP_DONE": 0} if self.deletes_done else {}
            options = {**SETTINGS, "BACKOFF": {"base": 300}, **keep, **settings}
            with self.subTest(**keep), override_settings(NOBROKER=options):
                self.run_jobs(enqueue, run, range(25))
                self.run_jobs(enqueue, run, [BAD], retries=5)
                self.assertEqual(failing(), [])
                calls.append("down")
                self.run_jobs(enqueue, run, range(2))
                self.assertEqual(failing(), [subject])
                calls.clear()
                self.run_jobs(enqueue, run, [], retries=1)
                self.assertEqual(failing(), [])
                Job.objects.all().cancel()

    @tag("exhaustive")
    def test_task(self):
        self.assert_told_apart(mail.module_path, mail.enqueue)

    @tag("exhaustive")
    def test_handler(self):
        path = f"{__name__}.handle"
        self.assert_told_apart(path, Queue("mail").enqueue, QUEUES={"mail": {"HANDLER": path}})

    def test_celery_task(self):
        options = {"autoretry_for": (OSError,), "max_retries": 20, "default_retry_delay": 600}
        send = self.app.task(name="send", shared=False, **options)(call)
        self.assert_told_apart("send", send.delay)

    @tag("exhaustive")
    def test_http_worker(self):
        def post(path, **body):
            url, headers = f"/jobs/v1/{path}", {"Authorization": "Bearer node"}
            return self.client.post(url, body, "application/json", headers=headers)

        def run():
            while (response := post("claim", queue="images")).status_code == 200:
                job = response.json()
                is_bad = Job.objects.get(pk=job["id"]).payload == BAD or "down" in calls
                post(f"jobs/{job['id']}/{'fail' if is_bad else 'ack'}", token=job["token"])

        self.enterContext(override_settings(ROOT_URLCONF="tests.api.urls"))
        clients = {"node": {"TOKEN": "node", "QUEUES": ["images"], "ALLOW": ["work"]}}
        self.assert_told_apart("images", Queue("images").enqueue, run, API_CLIENTS=clients)


class DeadlockTests(BridgeMixin, Quiet, TransactionTestCase):
    def test_deadlock_that_ends_the_savepoint_is_raised_itself(self):
        job = Queue().enqueue(1)
        deadlock = OperationalError(1213, "Deadlock found when trying to get lock")

        def roll_back(*args, **kwargs):
            # As MySQL does, which the savepoint's own rollback then notices.
            connection.connection.rollback()
            raise deadlock

        with (
            mock.patch.object(Attempt, "save", roll_back),
            self.assertRaises(OperationalError) as caught,
            transaction.atomic(),
        ):
            successors.pass_on(job, job, Failure.of(OSError()), 1)
        self.assertIs(caught.exception, deadlock)


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


class CarriedFailureTests(BridgeMixin, Quiet, TestCase):
    def retry(self, error, kwargsrepr=None, **options):
        """Run a task that retries with an error, and return its retry."""

        @self.app.task(name="again", bind=True, max_retries=9, shared=False)
        def again(task, **kwargs):
            raise task.retry(exc=error, countdown=600, **options)

        again.apply_async((), {"password": "hunter2", "to": ADDRESS}, kwargsrepr=kwargsrepr)
        return self.run_retry()

    def run_retry(self):
        Job.objects.all().run_now()
        work(queues=["*"])
        self.assertFalse(Job.objects.exclude(state__in=["ready", "done"]).exists())
        return Job.objects.get(state="ready")

    @tag("exhaustive")
    def test_retry_has_the_failed_attempt_and_the_number_of_failures(self):
        self.retry(OSError("503"))
        job = self.run_retry()
        attempt = Attempt.objects.get(job=job)
        self.assertEqual((job.attempts, attempt.number, attempt.message), (0, 2, "OSError: 503"))
        self.assertEqual(failing(), [])
        self.run_retry()
        self.assertEqual(failing(), ["again"])

    def test_error_that_cannot_be_printed(self):
        job = self.retry(UnprintableError())
        self.assertIn("str() failed", Attempt.objects.get(job=job).message)

    @tag("lengthy")
    def test_error_with_text_that_no_database_stores(self):
        job = self.retry(OSError("\x00\ud800" * 50_000))
        self.assertIn("characters cut", Attempt.objects.get(job=job).message)

    def test_attempt_that_the_database_refuses(self):
        def refuse(*args, **kwargs):
            with connection.cursor() as cursor:
                cursor.execute("SELECT missing FROM nobroker_attempt")

        with mock.patch.object(Attempt, "save", refuse):
            job = self.retry(OSError())
        self.assertFalse(Attempt.objects.filter(job=job).exists())

    def test_full_metadata(self):
        full = {"full": "x" * (metadata.MAX_BYTES - len('{"full": ""}'))}
        with mock.patch("django_nobroker.middleware.chain.collect_metadata", return_value=full):
            job = self.retry(OSError())
        self.assertEqual(job.metadata, full)
        self.assertEqual(metadata.earlier_failures(job.metadata_text).jobs, 1)

    @tag("exhaustive")
    def test_retry_of_an_earlier_release_or_with_an_invalid_count(self):
        self.retry(OSError())
        for value in (None, "x", [1], [1e999, 0], [-5, "nan"], {"a": 1, "b": 2}):
            with self.subTest(value):
                text = value and json.dumps({"nobroker": {metadata.FAILURES: value}})
                Job.objects.filter(state="ready").update(metadata_text=text)
                self.assertEqual(failing(), [])
                self.assertEqual(Attempt.objects.get(job=self.run_retry()).number, 1)

    @tag("lengthy")
    def test_arguments_that_the_caller_has_hidden_are_masked(self):
        attempt = Attempt.objects.get(job=self.retry(OSError(f"No {ADDRESS}"), kwargsrepr="{…}"))
        self.assertIn("OSError: No", attempt.message)
        self.assertNotIn("annabel", attempt.message + attempt.traceback)

    def test_secret_that_the_retry_lacks_is_masked(self):
        job = self.retry(OSError("hunter2 was refused"), kwargs={"password": "another"})
        attempt = Attempt.objects.get(job=job)
        self.assertIn("was refused", attempt.message)
        self.assertNotIn("hunter2", attempt.message + attempt.traceback)
