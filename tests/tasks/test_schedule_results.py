"""A schedule's jobs are like the other jobs of their task."""

from unittest import skipUnless

from django.test import TestCase, override_settings

from django_nobroker import Job, task
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Schedule
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due
from tests.support.commands import as_json
from tests.support.rows import SELDOM
from tests.support.work import Quiet

if SUPPORTED:

    @task(takes_context=True, queue_name="sync")
    def sync(context):
        return context.task_result.backend


@skipUnless(SUPPORTED, "needs a tasks framework")
@override_settings(NOBROKER={"PERIODIC": {"sync": {"task": f"{__name__}.sync", "every": SELDOM}}})
class ScheduledJobTests(Quiet, TestCase):
    def test_result_names_the_backend(self):
        pk = as_json("schedules", "--run", "sync")["id"]
        run_due()
        result = sync.get_result(str(pk))
        self.assertEqual((result.backend, result.return_value), ("default", "default"))

    def test_first_slot_waits_for_a_run_from_before_the_workers_started(self):
        pk = as_json("schedules", "--run", "sync")["id"]
        run_due("other")
        Schedule.objects.update(next_at=Ahead(-SELDOM))
        run_due("other")
        self.assertEqual((Job.objects.get().pk, Schedule.objects.get().skipped_for), (pk, pk))
