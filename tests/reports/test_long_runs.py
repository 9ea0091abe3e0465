"""The warning about a job that runs for MAX_WAIT without progress."""

from unittest import skipUnless

from django.test import TestCase

from django_nobroker import Job, Queue, policy
from django_nobroker.clock import Ahead, Now
from django_nobroker.reports import health, stats
from django_nobroker.tasks import SUPPORTED
from tests.support.rows import HOUR, alter


@policy(timeout=9 * HOUR)
def limited_handler(job):
    pass


if SUPPORTED:
    from django_nobroker import task

    @task(timeout=9 * HOUR)
    def limited_task():
        pass


class LongRunTests(TestCase):
    def warnings(self, timeout=None, **columns):
        """Return the warnings about a job that has run for an hour. The admin must agree."""
        Job.objects.all().delete()
        self.job = Queue("mail").enqueue(1, timeout=timeout)
        held = {"leased_at": Ahead(-HOUR), "lease_expires_at": Ahead(HOUR)}
        alter(Queue("mail").lease_one(), **held | columns)
        found = health.check("default")
        self.assertEqual(found.problems, [])
        shown = health.of_queues("default", stats.queues("default"))
        self.assertEqual(shown.warnings, found.warnings)
        return " ".join(found.warnings)

    def test_long_run_is_a_warning_even_if_its_task_is_unknown_here(self):
        for name in ("", "no.such_task", "os.getcwd"):
            found = self.warnings(task=name)
            self.assertIn(f"without progress: job {self.job.id} in mail.", found)

    def test_no_warning_after_progress_or_without_a_lease(self):
        for column in ("leased_at", "progress_at"):
            self.assertEqual(self.warnings(**{column: Now()}), "")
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
