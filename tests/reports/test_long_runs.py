"""The warning about a job that runs for MAX_WAIT without progress."""

import json
import sys
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from operator import attrgetter
from unittest import skipUnless

from django.core.management import call_command
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Queue, policy
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import WorkerProcess
from django_nobroker.reports import health
from django_nobroker.tasks import SUPPORTED
from tests.support.rows import HOUR, alter

TOKEN = "s3cret-of-the-monitor"
NOISY = f"{__package__}.noisy"


@policy(timeout=9 * HOUR)
def limited_handler(job):
    pass


if SUPPORTED:
    from django_nobroker import task

    @task(timeout=9 * HOUR)
    def limited_task():
        pass


@tag("exhaustive")
class LongRunTests(TestCase):
    def warnings(self, timeout=None, **columns):
        """Return the warnings about a job that has run for an hour. The admin must agree."""
        Job.objects.all().delete()
        self.job = Queue("mail").enqueue(1, timeout=timeout)
        held = {"leased_at": Ahead(-HOUR), "lease_expires_at": Ahead(HOUR)}
        alter(Queue("mail").lease_one(), **held | columns)
        found = health.check("default")
        self.assertEqual(found.problems, [])
        shown = health.find(health.Facts("default", depth=health.Depth.QUEUE_PAGE), "mail")
        about = attrgetter("kind", "queue", "task", "job")
        self.assertEqual([*map(about, shown)], [*map(about, found.findings)])
        return " ".join(found.warnings)

    def test_long_run_is_a_warning_even_if_its_task_is_unknown_here(self):
        for name in ("", "no.such_task", "os.getcwd"):
            found = self.warnings(task=name)
            self.assertIn(f"without progress: job {self.job.id} in mail.", found)

    def test_no_warning_after_progress_or_without_a_lease(self):
        for column in ("leased_at", "progress_at"):
            self.assertEqual(self.warnings(**{column: Now()}), "")
        WorkerProcess.objects.create(identity="other", queues="*")
        self.assertEqual(self.warnings(lease_expires_at=Ahead(-1)), "")

    def test_no_warning_with_a_time_limit_or_without_max_wait(self):
        self.assertEqual(self.warnings(timeout=9 * HOUR), "")
        for options in (
            {"TIMEOUT": 9 * HOUR},
            {"HANDLER": f"{__name__}.limited_handler"},
            {"MAX_WAIT": None},
        ):
            with self.subTest(options), self.settings(NOBROKER=options):
                self.assertEqual(self.warnings(), "")

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_no_warning_if_the_task_has_a_time_limit(self):
        self.assertEqual(self.warnings(task=limited_task.module_path), "")


@override_settings(ROOT_URLCONF="django_nobroker.urls")
class ImportTests(TestCase):
    def setUp(self):
        Queue().enqueue_many(range(2))
        self.job, _ = Queue().lease(2)
        alter(self.job, task=f"{NOISY}.handle")
        Job.objects.update(leased_at=Ahead(-HOUR), lease_expires_at=Ahead(HOUR))
        options = {"METRICS_TOKEN": TOKEN, "HANDLER": f"{NOISY}.handle"}
        self.enterContext(self.settings(NOBROKER=options))
        self.addCleanup(sys.modules.pop, NOISY, None)

    def get(self, page):
        return self.client.get(f"/{page}", headers={"Authorization": f"Bearer {TOKEN}"})

    def test_health_urls_import_no_task_or_handler(self):
        for page in ("health", "health/ready"):
            self.assertEqual(self.get(page).json()["warnings"], [])
        self.assertNotIn(NOISY, sys.modules)

    @tag("lengthy")
    def test_health_url_warns_about_an_imported_handler(self):
        for path in ("json.dumps", "json:JSONEncoder.encode"):
            with self.settings(NOBROKER={"METRICS_TOKEN": TOKEN, "HANDLER": path}):
                self.assertContains(self.get("health"), "without progress")

    def test_output_of_an_import_stays_out_of_the_json(self):
        with redirect_stdout(StringIO()) as output, redirect_stderr(StringIO()) as errors:
            call_command("nobroker", "health", "--json")
        self.assertIn(f"job {self.job.pk} ", json.loads(output.getvalue())["warnings"][0])
        self.assertIn("Loading", errors.getvalue())
