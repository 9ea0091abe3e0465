"""What the middleware does with either library of tenants. See `tests.middleware.test_tenants`.

Each tenant has one note, whose text is its name. Jobs report the notes that they see.
"""

import logging

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.checks import run_checks
from django.db import OperationalError, ProgrammingError, connection
from django.test import override_settings
from django.test.utils import CaptureQueriesContext
from django.utils import translation
from django.utils.module_loading import import_string

from django_nobroker import Job, QueueError, forget_tenant, many, schedule, task
from django_nobroker.models import Schedule
from django_nobroker.testing import run_due
from django_nobroker.transitions import periodic
from tests.docs.pages import page
from tests.support.work import states, work

Note = apps.get_model(settings.NOTE_MODEL)
LOCALE, MIDDLEWARE = settings.NOBROKER["MIDDLEWARE"]
SHARED = {"concurrency": 3, "shared_connections": 2}
seen = []


def look(label):
    texts = Note.objects.order_by("text").values_list("text", flat=True)
    seen.append((label, " ".join(texts)))


@task(max_attempts=3, retry_on=ConnectionError, backoff=[3600])
def plain(label):
    look(label)


@task(max_attempts=1)
def fails(label):
    look(label)
    raise ValueError(label)


@task(atomic=True)
def atomic(label):
    look(label)


@task
async def on_loop(label):
    await sync_to_async(look)(label)
    await plain.aenqueue(label)


@task
@many(10)
def together(labels):
    look(" ".join(labels))


@task(max_attempts=1)
def language():
    look(translation.get_language())


@task
async def reports_connection():
    seen.append(await sync_to_async(lambda: connection.connection is not None)())


def failing_with(error):
    def wrapper(execute, sql, params, many, context):
        if "schema_name" in sql or "organizations_organization" in sql:
            raise error
        return execute(sql, params, many, context)

    return connection.execute_wrapper(wrapper)


class TenantCases:
    """A subclass defines `select()`, `without_row()` and `key()`, which take a name."""

    # The notes that a job without a tenant sees.
    without_tenant = None

    def setUp(self):
        logging.disable()
        seen.clear()
        Schedule.objects.all().delete()
        Job.objects.all().delete()

    def test_each_kind_of_job_sees_only_its_tenant_under_each_kind_of_worker(self):
        for options in ({}, {"concurrency": 3}, SHARED):
            for kind in (plain, fails, atomic, on_loop):
                for name in ("acme", "globex"):
                    with self.select(name):
                        kind.enqueue(name)
                    Job.objects.filter(pk=kind.enqueue(self.without_tenant).id).update(
                        metadata_text=None
                    )
            work(**options)
        self.assertEqual([pair for pair in seen if pair[0] != pair[1]], [])
        self.assertEqual(len(seen), 60)

    def test_language_comes_with_the_tenant_and_does_not_reach_the_next_job(self):
        with self.select("acme"), translation.override("de"):
            language.enqueue()
        Job.objects.filter(pk=language.enqueue().id).update(metadata_text=None)
        work()
        self.assertEqual(seen, [("de", "acme"), ("en-us", self.without_tenant)])

    def test_call_of_many_has_the_items_of_one_tenant(self):
        for name in ("acme", "globex") * 2:
            with self.select(name):
                together.enqueue(name)
        work()
        self.assertEqual(sorted(seen), [("acme acme", "acme"), ("globex globex", "globex")])

    def test_caller_of_run_due_keeps_its_tenant(self):
        with self.select("acme"):
            plain.enqueue("job")
        with self.select("globex"):
            run_due()
            look("caller")
        self.assertEqual(seen, [("job", "acme"), ("caller", "globex")])

    def test_stored_tenant_is_text(self):
        with self.select("acme"):
            plain.enqueue("job")
        self.assertEqual(Job.objects.get().metadata["tenant"], str(self.key("acme")))

    def check_jobs_wait_for_their_tenant(self, absence):
        with self.select("acme"):
            plain.enqueue("call")
            schedule("report:acme", plain, args=["slot"], every=3600)
        periodic.run_now("default", "report:acme")
        with absence:
            work()
        self.assertEqual(seen, [])
        for job in Job.objects.all():
            self.assertEqual((job.state, job.attempts), ("ready", 1))
            self.assertIn(f"of job {job.id} in queue default is deleted", job.last_error)
        run_due(skip_delays=True)
        self.assertEqual(seen, [("call", "acme"), ("slot", "acme")])

    def test_jobs_wait_for_a_missing_row(self):
        self.check_jobs_wait_for_their_tenant(self.without_row("acme"))

    def test_outage_costs_no_attempt_until_the_job_has_many_snoozes(self):
        with self.select("acme"):
            jobs = [Job.objects.get(pk=language.enqueue().id) for _ in range(2)]
        Job.objects.filter(pk=jobs[1].pk).update(snoozes=50)
        with failing_with(OperationalError("down")):
            run_due()
        self.assertEqual((seen, states(*jobs)), ([], ["ready", "dead"]))
        run_due(skip_delays=True)
        self.assertEqual(states(*jobs), ["done", "dead"])

    def test_other_error_of_the_read_costs_an_attempt_whatever_retry_on_says(self):
        with self.select("acme"):
            plain.enqueue("job")
        with failing_with(ProgrammingError("no such column")):
            run_due()
        job = Job.objects.get()
        self.assertEqual((seen, job.state, job.attempts, job.snoozes), ([], "ready", 1, 0))

    def test_only_a_tenants_job_costs_a_query(self):
        middleware = import_string(MIDDLEWARE)()
        with self.select("acme"):
            plain.enqueue("job")
        plain.enqueue("job")
        counts = []
        for job in Job.objects.order_by("pk"):
            with CaptureQueriesContext(connection) as sent, middleware.run(job):
                counts.append(sum(not query["sql"].startswith("SET") for query in sent))
        self.assertEqual(counts, [1, 0])

    def test_async_job_does_not_keep_the_connection_of_the_read(self):
        with self.select("acme"):
            reports_connection.enqueue()
        work(concurrency=2)
        self.assertEqual(seen, [False])

    def test_check_asks_for_a_middleware_that_declares_an_owner(self):
        def hints(*middleware):
            with override_settings(NOBROKER={"MIDDLEWARE": list(middleware)}):
                return [error.hint for error in run_checks() if error.id == "nobroker.E017"]

        self.assertEqual(hints(MIDDLEWARE), [])
        self.assertEqual(hints("tests.support.owners.Middleware"), [])
        [hint] = hints(LOCALE)
        self.assertIn(MIDDLEWARE, hint)

    def test_guide_names_the_middleware(self):
        blocks = page("docs/how-to/tenants.md").blocks
        self.assertTrue(any(f'["{MIDDLEWARE}"]' in block.text for block in blocks))

    def test_forget_tenant_works_without_the_row_but_not_as_another_tenant(self):
        for name in ("acme", "globex"):
            with self.select(name):
                plain.enqueue(name)
                schedule(f"report:{name}", plain, args=[name], every=3600)
        both = (2, {"nobroker.Job": 1, "nobroker.Schedule": 1})
        with self.select("globex"):
            self.assertRaisesRegex(QueueError, "Another tenant", forget_tenant, self.key("acme"))
            self.assertEqual(forget_tenant(self.key("globex")), both)
        with self.without_row("acme"):
            self.assertEqual(forget_tenant(self.key("acme")), both)
