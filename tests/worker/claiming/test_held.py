"""Claims that meet the jobs of a paused or throttled task."""

import itertools
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.test import TestCase, tag

from django_nobroker import Job, task, transitions
from django_nobroker.transitions.gates import intercepting
from django_nobroker.worker.claiming import look_ahead
from tests.support.work import Quiet
from tests.support.workbench import Bench

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
seconds = itertools.count()


@task
def charge():
    pass


@task
def refund():
    pass


@task
def mail():
    pass


@task
def report():
    pass


def enqueue(task, count=1, queue="urgent", **options):
    results = task.using(queue_name=queue, **options).enqueue_many([([], {})] * count)
    for result in results:
        # On SQLite, a window of a search includes all jobs that are due at the same time.
        due_at = LONG_AGO + timedelta(seconds=next(seconds))
        Job.objects.filter(pk=result.id).update(available_at=due_at)
    return results


class HeldCase(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        transitions.pause_task("default", charge)
        self.bench = Bench(queues=["first", "urgent", "bulk"])

    def poll(self):
        self.bench.lanes.expire()
        self.claimed = self.bench.claimer.claim()
        return [claimed.job.task.rpartition(".")[2] for claimed in self.claimed]

    def next_jobs(self, before_poll=lambda: None):
        """Return the tasks of the first poll that leases any."""
        for _ in range(20):
            before_poll()
            if names := self.poll():
                return names
        return []


@tag("writes")
class UrgencyTests(HeldCase):
    def setUp(self):
        super().setUp()
        enqueue(report, 5, "bulk")

    def test_job_behind_a_paused_one_precedes_a_later_queue(self):
        enqueue(charge)
        enqueue(mail)
        self.assertEqual(self.next_jobs(), ["mail"])

    @tag("dialect")
    def test_job_behind_a_paused_one_precedes_a_lower_priority(self):
        enqueue(charge, queue="bulk", priority=1)
        enqueue(mail, queue="bulk", priority=1)
        self.assertEqual(self.next_jobs(), ["mail"])

    def test_every_free_slot_goes_to_the_urgent_queue(self):
        self.bench = Bench(queues=["urgent", "bulk"], concurrency=2)
        enqueue(charge)
        enqueue(mail, 2)
        self.assertEqual(self.next_jobs(), ["mail", "mail"])

    def test_throttled_job_precedes_a_later_queue(self):
        transitions.throttle_task("default", refund, 1)
        enqueue(charge, queue="first")
        enqueue(refund)
        self.assertEqual(self.next_jobs(), ["refund"])

    def test_throttled_job_precedes_a_later_queue_after_the_worker_has_idled(self):
        Job.objects.all().cancel()
        transitions.throttle_task("default", refund, 1)
        enqueue(charge)
        self.assertEqual(self.next_jobs(), [])
        enqueue(report, 5, "bulk")
        enqueue(refund)
        self.assertEqual(self.next_jobs(), ["refund"])

    def test_stream_of_paused_jobs_starves_nobody(self):
        def arrive():
            enqueue(charge, queue="first")
            enqueue(charge)

        self.assertEqual(self.next_jobs(arrive), ["report"])


@tag("exhaustive", "locks", "writes")
@mock.patch.object(intercepting, "CHUNK", 2)
@mock.patch.multiple(look_ahead, WINDOW=5, WINDOWS=3)
class BacklogTests(HeldCase):
    def test_job_behind_a_backlog_starts_before_that_is_held(self):
        enqueue(report, queue="bulk")
        enqueue(charge, 50)
        enqueue(mail)
        self.assertEqual(self.next_jobs(), ["mail"])
        self.assertLessEqual(Job.objects.blocked().count(), 8)

    def test_one_poll_searches_a_bounded_number_of_jobs(self):
        enqueue(charge, 30)
        enqueue(mail)
        self.assertEqual(self.poll(), [])

    def test_jobs_in_a_backlog_start_in_their_order(self):
        mails = []
        for _ in range(4):
            enqueue(charge, 13)
            mails += enqueue(mail)
        started = []
        while self.next_jobs():
            started += [str(claimed.job.id) for claimed in self.claimed]
            self.bench.finish(*self.claimed)
        self.assertEqual(started, [result.id for result in mails])

    @tag("dialect")
    def test_second_paused_task_in_the_backlog_is_held_too(self):
        transitions.pause_task("default", refund)
        enqueue(charge, 10)
        enqueue(refund, 30)
        enqueue(mail)
        self.assertEqual(self.next_jobs(), ["mail"])
        self.assertEqual(Job.objects.filter(attempts__gt=0).count(), 1)

    def test_resumed_task_is_found_in_the_part_that_was_searched(self):
        transitions.pause_task("default", refund)
        enqueue(refund)
        enqueue(charge, 7)
        [old] = enqueue(refund)
        enqueue(charge, 60)
        self.assertEqual(self.poll(), [])
        Job.objects.blocked().cancel()
        transitions.resume_task("default", refund)
        self.bench.context.paused.expire()
        self.assertEqual(self.poll(), ["refund"])
        self.assertEqual(str(self.claimed[0].job.id), old.id)

    def test_later_queue_does_not_wait_until_a_backlog_is_held(self):
        enqueue(charge, 50)
        enqueue(report, queue="bulk")
        self.assertEqual(self.next_jobs(), ["report"])
        self.assertLessEqual(Job.objects.blocked().count(), 8)
