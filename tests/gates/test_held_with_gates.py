"""A task that has gates of its own is paused, throttled and resumed beside another task."""

from itertools import product
from unittest import mock

from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Rate, Unique, task, transitions
from django_nobroker.consuming.leasing import shared_gatekeeper
from django_nobroker.models import Attempt, KeyControl, Ticket
from django_nobroker.transitions.gates import intercepting
from tests.support.preparing import also_prepared
from tests.support.work import Quiet

from .base import HOUR, GatesMixin, admit, elapse, rows

LIMIT, RATE = Limit(2, key="erp"), Rate(2, per=60, key="erp")
# The options of the held task, those of the other task, and how many jobs these let start at once.
GATES = {
    "limit": ({"limit": LIMIT}, {"limit": LIMIT}, 2),
    "rate": ({"rate": RATE}, {"rate": RATE}, 2),
    "limit and rate": ({"limit": LIMIT, "rate": RATE}, {"limit": LIMIT, "rate": RATE}, 2),
    "ordered": ({"ordered": "charges"}, {"limit": LIMIT}, 1),
    "unique": ({"unique": Unique(), "limit": LIMIT}, {"limit": LIMIT}, 2),
}


@task
def charge(number):
    pass


@task
def mail(number):
    pass


def enqueue(task, numbers, gates):
    return task.using(**gates).enqueue_many([([number], {}) for number in numbers])


def clear():
    for model in (Attempt, Job, Ticket, KeyControl):
        model.objects.all()._raw_delete("default")
    shared_gatekeeper.cache_clear()


def numbers_of(jobs):
    return sorted(job.payload["args"][0] for job in jobs)


@also_prepared
@tag("writes")
class HeldWithGatesTests(Quiet, GatesMixin, TestCase):
    def start(self):
        """Lease every job that may start, and return them."""
        jobs = []
        while True:
            admit()
            leased = self.queue.lease(100)
            if not leased:
                return jobs
            jobs += leased

    def assert_wave(self, numbers):
        """Assert that exactly these jobs start. Then finish them, and let a rate's period pass."""
        jobs = self.start()
        self.assertEqual(numbers_of(jobs), list(numbers))
        for job in jobs:
            self.queue.ack(job)
        admit()
        elapse(62)

    def fail_each(self, count, *, is_final):
        """Give each job a failed attempt. They are due again in the order in which they ran."""
        failed = []
        while len(failed) < count:
            for job in sorted(self.start(), key=lambda job: job.id):
                if is_final:
                    job.max_attempts = 1
                    self.queue.nack(job)
                else:
                    self.queue.nack(job, delay=HOUR + len(failed))
                failed.append(job)
            admit()
            elapse(62)
        if is_final:
            rows(*failed).retry()
        elapse(2 * HOUR)

    def check(self, gates, others, at_once, history):
        enqueue(charge, range(7), gates)
        if history != "new":
            # A failed job keeps its ordering key, so only the first one can have run.
            self.fail_each(1 if "ordered" in gates else 7, is_final=history == "requeued")
        admit()

        transitions.pause_task("default", charge)
        enqueue(mail, range(100, 104), others)
        self.assert_wave([100, 101])
        self.assert_wave([102, 103])
        self.assert_wave([])

        transitions.throttle_task("default", charge, 1)
        self.assert_wave([0])
        self.assert_wave([1])

        transitions.resume_task("default", charge)
        # With two keys of their own, old and new jobs have separate turns, and so may alternate.
        count = 7 if gates.keys() >= {"limit", "rate"} else 10
        enqueue(charge, range(7, count), gates)
        for first in range(2, count, at_once):
            self.assert_wave(range(first, min(first + at_once, count)))
        admit()
        self.assertFalse(Job.objects.exclude(state="done").exists())
        self.assertFalse(Ticket.objects.exclude(job=None).exists())

    def check_each(self, histories):
        for (name, gates), history in product(GATES.items(), histories):
            with self.subTest(name, history=history):
                clear()
                self.check(*gates, history)

    @tag("exhaustive")
    def test_new_jobs_keep_their_order_and_leave_their_keys_to_others(self):
        self.check_each(["new"])

    @tag("exhaustive")
    def test_retrying_and_requeued_jobs_do_the_same(self):
        self.check_each(["retrying", "requeued"])

    @tag("exhaustive")
    @mock.patch.object(intercepting, "CHUNK", 2)
    def test_more_jobs_than_one_claim_holds(self):
        self.check_each(["new", "retrying"])

    @tag("exhaustive")
    def test_paused_retries_spend_no_slot_of_a_rate(self):
        self.check(*GATES["rate"], "retrying")

    def test_attempt_just_before_the_hold_still_counts_towards_a_rate(self):
        enqueue(charge, range(3), {"rate": RATE})
        admit()
        # The second job is admitted, and the first fails before a round has seen it.
        [first] = self.queue.lease(1)
        transitions.pause_task("default", charge)
        elapse(1)
        self.queue.nack(first, delay=0)
        enqueue(mail, range(100, 104), {"rate": RATE})
        with mock.patch.object(shared_gatekeeper("default"), "catch_up"):
            self.assertEqual(self.queue.lease(1), [])
        self.assert_wave([100])

    @tag("lengthy")
    def test_first_throttled_start_does_not_depend_on_the_backlog(self):
        def statements(count):
            clear()
            transitions.throttle_task("default", charge, 1)
            enqueue(charge, range(count), {"limit": LIMIT})
            with CaptureQueriesContext(connection) as sent:
                self.assertEqual(numbers_of(self.queue.lease()), [0])
            return len(sent)

        self.assertLess(statements(100), 2 * statements(10))
