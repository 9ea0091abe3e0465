"""What is told of periodic jobs, for the terminal and for monitoring."""

from dataclasses import asdict

from django.test import TestCase

from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job, Schedule
from django_nobroker.reports.schedules import LATE_AFTER, schedules
from django_nobroker.transitions import periodic, schedule_changes

ALIAS = "default"


class ScheduleReportTests(TestCase):
    def setUp(self):
        columns = {"queue": "sync", "task": "", "payload_text": "1", "timezone": "UTC"}
        schedule_changes.add_schedule(ALIAS, "b", {**columns, "every": 300, "cron": ""})
        schedule_changes.add_schedule(ALIAS, "a", {**columns, "every": None, "cron": "0 7 * * *"})

    def test_schedules_are_read_in_name_order_by_one_query(self):
        with self.assertNumQueries(1):
            first, second = schedules(ALIAS)
        self.assertEqual((first.name, first.when), ("a", "0 7 * * * UTC"))
        self.assertEqual((second.name, second.when), ("b", "every 300 s"))
        self.assertEqual((second.last_job, second.last_state, second.is_late), (None, None, False))

    def test_report_has_the_last_job_and_its_state(self):
        job = periodic.run_now(ALIAS, "b")
        self.assertEqual(asdict(schedules(ALIAS)[1])["last_state"], "ready")
        Job.objects.update(attempts=1)
        self.assertEqual(schedules(ALIAS)[1].last_status, "retrying")
        Job.objects.filter(pk=job.pk).delete()
        self.assertEqual(schedules(ALIAS)[1].last_job, job.pk)
        self.assertIsNone(schedules(ALIAS)[1].last_state)

    def test_schedule_is_late_when_no_worker_takes_its_slot(self):
        Schedule.objects.update(next_at=Ahead(-LATE_AFTER - 1))
        schedule_changes.pause_schedule(ALIAS, "a")
        self.assertEqual([one.is_late for one in schedules(ALIAS)], [False, True])
