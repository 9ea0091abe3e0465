"""Django's own methods change a blocked job's due time, and don't let it past its gates."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db.models import F
from django.test import TestCase, tag

from django_nobroker import Job, Limit
from django_nobroker.transitions import due_times

from .base import HOUR, GatesMixin, admit, elapse, rows

PAST = datetime(2020, 1, 1, tzinfo=UTC)


def update(jobs, time):
    return jobs.update(available_at=time)


def bulk_update(jobs, time):
    changed = [Job(pk=job.pk, available_at=time) for job in jobs]
    return Job.objects.bulk_update(changed, ["available_at"])


def save(jobs, time):
    for job in jobs:
        job.available_at = time
        job.save(update_fields=iter(["available_at"]))
    return len(jobs)


class DueTimeTests(GatesMixin, TestCase):
    @tag("lengthy")
    def test_job_behind_a_dead_parent_runs_only_after_that_parent(self):
        for write in (update, bulk_update, save):
            with self.subTest(write.__name__):
                charge = self.queue.enqueue("charge", max_attempts=1)
                ship = self.queue.enqueue("ship", after=charge, delay=HOUR)
                self.fail_once("charge")
                self.assertEqual(write(rows(ship), PAST), 1)
                self.lease()
                self.assertLess(rows(ship).get().due_at, PAST + timedelta(minutes=10))
                rows(charge).retry()
                self.finish("charge")
                self.finish("ship")

    def test_job_that_waits_only_for_its_time_runs_at_the_new_one(self):
        for write in (update, bulk_update, save):
            with self.subTest(write.__name__):
                jobs = [self.queue.enqueue(1, delay=HOUR)]
                jobs.append(self.queue.enqueue(2, delay=HOUR, limit=Limit(1)))
                admit()
                self.assertEqual(write(rows(*jobs), PAST), 2)
                self.finish(1, 2)

    def test_due_time_can_be_shifted(self):
        job = self.queue.enqueue(1, limit=Limit(1))
        update(rows(job), F("available_at") + timedelta(seconds=HOUR))
        self.lease()
        elapse(HOUR)
        self.finish(1)

    def test_job_that_is_enqueued_meanwhile_is_not_released(self):
        parent = self.queue.enqueue("parent", delay=HOUR)
        real = due_times.keeping_blocked

        def enqueue_first(*args):
            self.queue.enqueue("child", after=parent, subject="order")
            return real(*args)

        with mock.patch.object(due_times, "keeping_blocked", enqueue_first):
            update(Job.objects.about("order"), PAST)
        self.lease()
