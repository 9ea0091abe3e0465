"""enqueue_periodic() enqueues the slots of any time, as a worker would."""

from datetime import datetime, timedelta
from unittest import mock
from zoneinfo import ZoneInfo

from django.test import TestCase, override_settings, tag

from django_nobroker import QueueError, schedule
from django_nobroker.models import Schedule
from django_nobroker.testing import advance, enqueue_periodic, run_due
from django_nobroker.transitions import schedule_changes

TAGS = ["writes"]
BERLIN = ZoneInfo("Europe/Berlin")
EIGHT = datetime(2024, 2, 29, 8, tzinfo=BERLIN)
DAY = timedelta(days=1)


def digest(name="digest", **options):
    schedule(name, queue="digests", **{"cron": "0 8 * * *", "timezone": BERLIN, **options})


def slots(*names, **times):
    """Return the slots of the jobs that then run."""
    ran = []
    jobs = enqueue_periodic(*names, **times)
    run_due("digests", lambda job: ran.append(job.scheduled_for))
    assert len(jobs) == len(ran)
    return ran


class EnqueuePeriodicTests(TestCase):
    @tag("lengthy")
    def test_slot_in_the_last_minute_runs_once_without_jitter_and_keeps_the_plan(self):
        digest(jitter=3600, expires=60)
        planned = Schedule.objects.get().next_at
        self.assertEqual(slots(at=EIGHT - timedelta(seconds=1)), [])
        self.assertEqual(slots(at=EIGHT + timedelta(minutes=1)), [])
        self.assertEqual(slots(at=EIGHT + timedelta(seconds=59)), [EIGHT])
        self.assertEqual(slots(at=EIGHT), [])
        self.assertEqual(Schedule.objects.get().next_at, planned)

    def test_since_gives_every_slot_of_the_named_schedules(self):
        digest(cron="0 8 * * 1-5")
        digest("other")
        days = [slot.day for slot in slots("digest", since=EIGHT, at=EIGHT + 7 * DAY)]
        self.assertEqual(days, [1, 4, 5, 6, 7])

    @override_settings(NOBROKER={"PERIODIC": {"poll": {"queue": "digests", "every": 3600}}})
    def test_schedule_in_the_settings_needs_no_worker(self):
        self.assertEqual(slots("poll", at=EIGHT), [EIGHT])

    def test_paused_schedule_and_one_with_an_unfinished_job_get_none(self):
        digest()
        digest("paused")
        schedule_changes.pause_schedule("default", "paused")
        self.assertEqual([len(enqueue_periodic(at=EIGHT + n * DAY)) for n in (0, 1)], [1, 0])

    def test_mistakes_are_refused_and_enqueue_nothing(self):
        digest(cron="* * * * *")
        for names, times, message in (
            (["digset"], {"at": EIGHT}, "no schedule named 'digset'"),
            ([], {"at": EIGHT.date()}, "at must be a datetime"),
            ([], {"at": EIGHT, "since": EIGHT + DAY}, "since must not be after at"),
            ([], {"at": EIGHT, "since": EIGHT - DAY}, "over 1,000 slots"),
        ):
            with self.subTest(message), self.assertRaisesMessage(QueueError, message):
                enqueue_periodic(*names, **times)
        self.assertIsNone(Schedule.objects.get().last_job)

    def test_neither_advance_nor_a_frozen_clock_runs_a_schedule(self):
        with mock.patch.object(schedule_changes, "datetime", **{"now.return_value": EIGHT}):
            digest(cron="0 8 29 2 *")
        advance(2000 * DAY)
        self.assertEqual(run_due("digests", print).leased, 0)
