"""A worker deletes old rows without reading the kept history again and again."""

from datetime import timedelta
from unittest import mock, skipUnless

from django.db import connection
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Queue, sql
from django_nobroker.consuming import cleanups
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Step
from django_nobroker.transitions import retention

TAGS = ["locks"]

DAY = 86400


def add(queue, age, count=1, state="done"):
    first, *_ = Queue(queue).enqueue_many(range(count))
    Job.objects.filter(pk__gte=first.pk).update(state=state, finished_at=Ahead(-age))
    return first


@override_settings(NOBROKER={"QUEUES": {"billing": {"KEEP_DONE": 90 * DAY}}})
class HistoryTests(TestCase):
    def setUp(self):
        self.now = 0.0
        for module in (retention, cleanups):
            self.enterContext(mock.patch.object(module, "monotonic", lambda: self.now))
        self.cleanups = cleanups.cleanups()

    def clean_up(self, after=10):
        self.now += after
        for cleanup in self.cleanups:
            while cleanup.run("default"):
                pass

    def instructions(self):
        """Return the hundreds of instructions that SQLite needs for the second cleanup."""
        self.cleanups, calls = cleanups.cleanups(), []
        self.clean_up()
        connection.connection.set_progress_handler(lambda: calls.append(1), 100)
        try:
            self.clean_up()
        finally:
            connection.connection.set_progress_handler(None, 0)
        return len(calls)

    @tag("exhaustive")
    @skipUnless(connection.vendor == "sqlite", "counts SQLite's instructions")
    @mock.patch.object(cleanups, "MANY_STEPS", 100)
    def test_cost_does_not_grow_with_the_history(self):
        for state in ("done", "cancelled", "dead"):
            job = add("billing", 5 * DAY, 1000, state)
        Step.objects.bulk_create(Step(job=job, name=str(n), kind="step") for n in range(1000))
        long, short = (
            {"KEEP_DONE": keep, "KEEP_DEAD": keep} for keep in (90 * DAY, timedelta(minutes=1))
        )
        for settings in (
            {**short, "QUEUES": {"billing": long}},
            {**short, "QUEUES": {"billing": dict.fromkeys(long)}},
            {**long, "QUEUES": {"other": short}},
        ):
            with self.subTest(settings), self.settings(NOBROKER=settings):
                self.assertLess(self.instructions(), 20)
        self.assertEqual(Job.objects.count(), 3000)

    def test_jobs_that_became_old_since_the_last_search_are_deleted(self):
        self.clean_up()
        for pause in (10, 1000, 7 * DAY):
            add("default", DAY + pause)
            add("billing", 90 * DAY + pause)
            self.clean_up(after=pause)
            self.assertFalse(Job.objects.exists(), pause)

    def test_new_worker_deletes_a_backlog_of_several_batches(self):
        self.clean_up()
        add("default", 8 * DAY, 600)
        self.cleanups = cleanups.cleanups()
        self.clean_up()
        self.assertFalse(Job.objects.exists())

    def test_shorter_retention_applies_at_once(self):
        add("billing", 50 * DAY)
        self.clean_up()
        with self.settings(NOBROKER={"QUEUES": {"billing": {"KEEP_DONE": 2 * DAY}}}):
            self.clean_up()
        self.assertFalse(Job.objects.exists())

    def test_job_that_was_locked_is_deleted_by_the_next_search(self):
        add("default", 8 * DAY)
        with mock.patch.object(type(sql.dialect(connection)), "change_locked", return_value=0):
            self.clean_up()
        self.assertTrue(Job.objects.exists())
        self.clean_up()
        self.assertFalse(Job.objects.exists())

    @tag("lengthy")
    @mock.patch.object(cleanups, "MANY_STEPS", 0)
    def test_job_that_was_backdated_is_deleted_with_its_steps_within_an_hour(self):
        Step.objects.create(job=add("default", 0), name="a", kind="step")
        self.clean_up()
        Job.objects.update(finished_at=Ahead(-8 * DAY))
        for _ in range(6):
            self.clean_up(after=600)
        self.assertFalse(Job.objects.exists() or Step.objects.exists())
