"""Weights divide a worker's time, on a simulated clock and under the real command."""

from collections import Counter, deque
from itertools import pairwise

from django.core.management import CommandError, call_command
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import Queue
from django_nobroker.values.queue_filter import split_weights
from django_nobroker.worker.options import WorkerOptions
from django_nobroker.worker.queues.shares import Shares
from tests.support.admin_pages import PageTestCase
from tests.support.commands import command
from tests.support.work import Quiet, work, worker
from tests.support.workbench import Bench

WEIGHTED = {"queues": ("urgent", "low"), "weights": (3, 1)}
SHOPS = {f"shop{number}": 3 if number % 2 else 1 for number in range(50)}


class Slot:
    """One slot that claims up to 50 jobs at a time, and runs them."""

    def __init__(self, **options):
        self.held = deque()
        # The queue of each claim, and the number of its jobs.
        self.claims = []
        options = WorkerOptions.checked(**WEIGHTED | options)
        self.shares = Shares(options, lambda: [(queue, 0.0) for queue in self.held])

    def run(self, seconds, **durations):
        """Run the jobs of queues that never empty; return each queue's share of the time."""
        spent = Counter()
        while spent.total() < seconds:
            self.shares.update()
            due = sorted(durations, key=self.shares.order)
            self.held += [due[0]] * self.shares.limit(50, due)
            self.claims.append((due[0], len(self.held)))
            self.shares.note_served(due[0])
            while self.held:
                queue = self.held.popleft()
                spent[queue] += durations[queue]
                self.shares.note_ran(queue, durations[queue])
        return {queue: spent[queue] / spent.total() for queue in durations}


class SharesTests(SimpleTestCase):
    @tag("lengthy")
    def test_time_is_divided_by_the_weights_however_long_the_jobs_take(self):
        for urgent, low in ((0.002, 0.002), (0.01, 2), (2, 0.01), (1, 1)):
            with self.subTest(urgent=urgent, low=low):
                self.assertAlmostEqual(Slot().run(200, urgent=urgent, low=low)["low"], 0.25, 1)

    @tag("lengthy")
    def test_idle_queue_saves_nothing_up(self):
        for busy in ("urgent", "low"):
            slot = Slot()
            slot.run(1000, **{busy: 0.01})
            self.assertAlmostEqual(slot.run(10, urgent=0.01, low=0.01)["low"], 0.25, 1)

    def test_long_job_beside_idle_queues_leaves_no_debt(self):
        slot = Slot()
        slot.shares.note_ran("urgent", 1000)
        slot.shares.update()
        slot.shares.note_free()
        self.assertAlmostEqual(slot.run(10, urgent=0.01, low=0.01)["low"], 0.25, 1)

    def test_entries_are_split_into_names_and_weights(self):
        for entries, in_turn, expected in (
            (["a", "b", "a"], False, (["a", "b", "a"], ())),
            (["a", "b"], True, (["a", "b"], ())),
            (["a", "b", "a"], True, (["a", "b"], (2, 1))),
            (["a:3", "org-*", "a"], False, (["a", "org-*"], (4, 1))),
        ):
            self.assertEqual(split_weights(entries, in_turn=in_turn), expected)


class ManyQueuesTests(SimpleTestCase):
    def setUp(self):
        self.slot = Slot(queues=tuple(SHOPS), weights=tuple(SHOPS.values()))
        self.shares = self.slot.run(30, **dict.fromkeys(SHOPS, 0.002))

    def test_short_jobs_are_claimed_in_batches(self):
        # An entry's first claim has one job, which shows how long its jobs take.
        sizes = [size for _, size in self.slot.claims[len(SHOPS) :]]
        self.assertGreater(min(sizes), 10)

    def test_time_is_divided_by_the_weights(self):
        for queue, weight in SHOPS.items():
            self.assertAlmostEqual(self.shares[queue] * sum(SHOPS.values()) / weight, 1, delta=0.15)

    def test_light_queue_waits_for_about_one_claim_of_each_other_queue(self):
        turns = [turn for turn, (queue, _) in enumerate(self.slot.claims) if queue == "shop0"]
        turns.append(len(self.slot.claims))
        self.assertLess(max(after - before for before, after in pairwise(turns)), 2 * len(SHOPS))


class ClaimTests(Quiet, TestCase):
    def claim(self, count, **options):
        """Return the queues of the first jobs that a worker runs, if each takes a second."""
        bench, queues = Bench(**options), []
        while len(queues) < count:
            claimed = bench.claimer.claim()
            queues += [one.job.queue for one in claimed]
            bench.finish(*claimed, seconds=1)
        return Counter(queues[:count])

    def test_queues_of_a_pattern_share_its_weight(self):
        for name in ("urgent", "org-a", "org-b"):
            Queue(name).enqueue_many(range(20))
        found = self.claim(24, queues=("urgent", "org-*"), weights=(3, 1), prefetch=0)
        self.assertEqual(found, {"urgent": 18, "org-a": 3, "org-b": 3})

    def test_queue_gets_all_the_time_while_the_other_is_paused(self):
        Queue("urgent").enqueue(1)
        Queue("urgent").pause()
        Queue("low").enqueue_many(range(5))
        self.assertEqual(work(lambda job: None, **WEIGHTED).succeeded, 5)

    def test_bad_weight_is_refused(self):
        for weight in ("0", "x", "", "1.5", "-1", "1001", "3:1"):
            with self.subTest(weight), self.assertRaisesMessage(CommandError, "from 1 to 1000"):
                call_command("nobroker_work", "-q", f"urgent:{weight},low", "--burst")


class PageTests(PageTestCase):
    def test_lists_of_workers_show_the_weights(self):
        worker(print, **WEIGHTED).describe().save()
        self.assertContains(self.client.get("/admin/nobroker/workerprocess/"), "urgent:3, low:1")
        self.assertIn("urgent, low (3:1)", command("workers"))
