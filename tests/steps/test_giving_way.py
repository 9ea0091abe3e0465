"""A loop frees its slot between chunks for a more urgent job."""

import time
from itertools import count
from unittest import mock

from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Limit, Queue, Rate, transitions
from django_nobroker.transitions import settle
from django_nobroker.worker import maintenance, renewal
from tests.gates.base import admit
from tests.support.work import Background, Quiet, eventually, fresh, worker


class GivingWayTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(renewal, "LONGEST_TICK", 0.02))
        self.enterContext(mock.patch.object(maintenance.GiveWay, "every", 0.02))
        self.runs, self.items = [], []

    def handler(self, job):
        self.runs.append(job.payload)
        if job.payload == "loop":
            with job.each(count(), 1, name="numbers") as numbers:
                for number in numbers:
                    self.items.append(number)
                    time.sleep(0.005)

    def looping(self, queues, **gates):
        self.loop = Queue("b").enqueue("loop", max_attempts=1, **gates)
        return Background(worker(self.handler, queues, burst=False))

    @tag("exhaustive", "locks")
    def test_loop_resumes_after_each_urgent_job(self):
        for queues, name, priority in [
            (["b"], "b", 1),
            (None, "c", 1),
            (["a", "b"], "a", -1),
            (["a*", "*"], "a1", -1),
        ]:
            self.runs, self.items = [], []
            with self.subTest(queues), self.looping(queues):
                eventually(lambda: self.items)
                Queue(name).enqueue("urgent", priority=priority)
                eventually(lambda: len(self.runs) == 3)
            self.assertEqual(self.runs, ["loop", "urgent", "loop"])
            self.assertEqual(self.items, list(range(len(self.items))))
            self.assertEqual((fresh(self.loop).state, fresh(self.loop).attempts), ("ready", 0))
            Queue("b").cancel(id=self.loop.id)

    @tag("lengthy")
    def test_loop_continues_without_waiting_for_its_rate_after_giving_way_or_a_stop(self):
        rate = Rate(1, per=86400)
        with self.looping(["b"], rate=rate):
            eventually(lambda: self.items)
            Queue("b").enqueue("next", rate=rate)
            Queue("b").enqueue("urgent", priority=1)
            eventually(lambda: len(self.runs) == 3)
        with Background(worker(self.handler, ["b"], burst=False)):
            eventually(lambda: len(self.runs) == 4)
        self.assertEqual(self.runs, ["loop", "urgent", "loop", "loop"])

    def test_loop_keeps_its_slot_from_jobs_that_would_not_take_it(self):
        transitions.pause("default", "a")
        outranked = self.enterContext(
            mock.patch.object(
                maintenance.GiveWay,
                "_is_outranked",
                autospec=True,
                side_effect=maintenance.GiveWay._is_outranked,
            )
        )
        with self.looping(["a", "b", "c"]):
            eventually(lambda: self.items)
            Queue("a").enqueue("paused", priority=100)
            Queue("b").enqueue("equal")
            Queue("b").enqueue("scheduled", priority=100, delay=3600)
            Queue("c").enqueue("later queue", priority=100)
            Queue("d").enqueue("not served", priority=100)
            calls = outranked.call_count
            eventually(lambda: outranked.call_count > calls + 5)
        self.assertEqual(self.runs, ["loop"])


@tag("exhaustive")
class RateTests(TestCase):
    def test_slot_of_a_suspended_loop_goes_to_no_other_job(self):
        rate = Rate(1, per=86400)
        Queue().enqueue("loop", rate=rate)
        settle.apply("default", [settle.suspended(loop := Queue().lease_one())])
        urgent = Queue().enqueue("urgent", rate=rate, priority=1)
        admit()
        self.assertEqual([fresh(job).is_blocked for job in (loop, urgent)], [False, True])
        for change in (transitions.pause, transitions.resume):
            change("default", "default")
            admit()
        self.assertTrue(fresh(urgent).is_blocked)

    def test_suspended_loop_gives_way_at_its_limit_and_its_start_still_counts(self):
        limit, rate = Limit(1, key="erp"), Rate(1, per=86400, key="erp")
        Queue().enqueue("loop", limit=limit, rate=rate)
        settle.apply("default", [settle.suspended(loop := Queue().lease_one())])
        transitions.pause("default", "default")
        limited, rated = Queue("b").enqueue(1, limit=limit), Queue("b").enqueue(2, rate=rate)
        admit()
        self.assertEqual([fresh(job).is_blocked for job in (loop, limited, rated)], [1, 0, 1])

    def test_start_of_a_suspended_loop_counts_after_it_is_deleted(self):
        rate = Rate(1, per=86400)
        Queue().enqueue("loop", rate=rate)
        settle.apply("default", [settle.suspended(Queue().lease_one())])
        Queue().purge()
        following = Queue().enqueue("next", rate=rate)
        admit()
        self.assertTrue(fresh(following).is_blocked)
