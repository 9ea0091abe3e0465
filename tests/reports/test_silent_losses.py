"""The strict check notices work that never succeeds, although no task keeps failing."""

from datetime import UTC, datetime, timedelta

from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Queue, Reject, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Schedule, TaskInterval
from django_nobroker.reports import health
from django_nobroker.testing import run_due
from django_nobroker.transitions import periodic
from tests.support.rows import HOUR, SELDOM
from tests.support.work import Quiet

TAGS = ["pages"]
HANDLER = f"{__name__}.handle"
PERIODIC = {name: {"payload": name, "every": SELDOM} for name in ("backup", "tidy")}


def handle(job):
    if job.payload == "backup":
        raise Reject("no space")


def alarms():
    findings = health.check("default").findings
    return [(one.kind.key, one.subject) for one in findings if one.kind.is_urgent]


@override_settings(NOBROKER={"HANDLER": HANDLER, "PERIODIC": PERIODIC})
class ScheduleTests(Quiet, TestCase):
    def run_both(self, times):
        run_due()
        for _ in range(times):
            for name in PERIODIC:
                periodic.run_now("default", name)
                run_due()
            Queue().enqueue_many(["other"] * 30)
            run_due()

    @tag("lengthy")
    def test_frequent_schedule_fails_the_check_after_three_deaths(self):
        for times, expected in ((2, []), (1, [("failing_schedule", "backup")])):
            self.run_both(times)
            Schedule.objects.update(next_at=Ahead(HOUR / 2))
            self.assertEqual(alarms(), expected)

    def test_rare_schedule_fails_the_check_until_its_dead_job_is_discarded(self):
        self.run_both(1)
        Schedule.objects.update(next_at=Ahead(24 * HOUR))
        self.assertEqual(alarms(), [("failing_schedule", "backup")])
        transitions.delete(Job.objects.dead())
        self.assertEqual(alarms(), [])


@override_settings(NOBROKER={"HANDLER": HANDLER})
class ExpiryTests(Quiet, TestCase):
    def expire(self, count):
        Queue().enqueue_many(["code"] * count, expires=0)
        run_due()
        Job.objects.filter(state="cancelled").update(finished_at=Ahead(-60))

    @tag("lengthy")
    def test_three_expiries_without_a_run_fail_the_check_until_a_job_runs(self):
        Queue().enqueue("code")
        run_due()
        earlier = datetime.now(UTC) - timedelta(minutes=10)
        TaskInterval.objects.filter(minutes=TaskInterval.MINUTE).update(start=earlier)
        self.expire(2)
        self.assertEqual(alarms(), [])
        self.expire(1)
        self.assertEqual(alarms(), [("expiring_task", HANDLER)])
        Queue().enqueue("code")
        run_due()
        self.assertEqual(alarms(), [])

    def test_paused_queue_may_let_its_jobs_expire(self):
        self.expire(3)
        Queue().pause()
        self.assertEqual(alarms(), [])
