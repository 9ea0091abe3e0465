"""The order in which lanes are claimed from, and when they are scanned again."""

import time
from datetime import UTC, datetime
from types import SimpleNamespace

from django.test import SimpleTestCase

from django_nobroker.sql import Lane
from django_nobroker.worker.options import WorkerOptions
from django_nobroker.worker.queues.lanes import Lanes
from django_nobroker.worker.queues.peers import Peers


class LanesTests(SimpleTestCase):
    def lanes(self, *found, count=1, rank=0, **options):
        self.reads = []

        def read():
            self.reads.append("all")
            return list(found)

        reader = SimpleNamespace(read_all=read, read_some=lambda lanes: [])
        return Lanes(WorkerOptions.checked(**options), reader, Peers(count, rank))

    def order(self, lanes):
        return [(lane.queue, lane.priority) for lane in lanes.due()]

    def test_named_queues_are_served_in_strict_order(self):
        lanes = self.lanes(
            Lane("a", 0, 0, -5), Lane("b", 0, 0, -9), Lane("a", 7, 0, -1), queues=["b", "a"]
        )
        self.assertEqual(self.order(lanes), [("b", 0), ("a", 7), ("a", 0)])
        lanes.mark_served(Lane("b", 0, 0))
        self.assertEqual(self.order(lanes), [("b", 0), ("a", 7), ("a", 0)])

    def test_all_queues_are_served_in_turn(self):
        lanes = self.lanes(Lane("a", 0, 0, -1), Lane("b", 0, 0, -1), Lane("c", 0, 0, -1))
        served = []
        for _ in range(5):
            first = lanes.due()[0]
            served.append(first.queue)
            lanes.mark_served(first)
        self.assertEqual(served, ["a", "b", "c", "a", "b"])

    def turns(self, lanes, count):
        served = []
        for _ in range(count):
            lanes.mark_served(first := lanes.due()[0])
            served.append(first.queue)
        return served

    def test_round_robin_serves_each_queue_in_the_listed_order(self):
        found = [Lane(name, 0, 0, -1) for name in ("a", "b1", "b2", "c")]
        lanes = self.lanes(*found, queues=["c", "b*", "a"], round_robin=True)
        self.assertEqual(self.turns(lanes, 6), ["c", "b1", "b2", "a", "c", "b1"])

    def test_queues_of_a_pattern_keep_their_turns_across_claims_from_other_queues(self):
        found = [Lane(name, 0, 0, -1) for name in ("a", "b1", "b2", "b3")]
        lanes = self.lanes(*found, queues=["urgent", "b*", "a"])
        served = []
        for _ in range(4):
            served += self.turns(lanes, 1)
            lanes.mark_served(Lane("urgent", 0, 0))
        self.assertEqual(served, ["b1", "b2", "b3", "b1"])

    def test_notified_lane_is_claimed_without_a_scan(self):
        lanes = self.lanes()
        self.assertEqual(self.order(lanes), [])
        lanes.expire()
        lanes.notify([Lane("a", 0, 0), Lane("a", 5, 0)])
        self.assertEqual(self.order(lanes), [("a", 5), ("a", 0)])
        self.assertEqual(len(self.reads), 1)
        # The next question is answered by the database, which knows of no such job any more.
        self.assertEqual(self.order(lanes), [])
        self.assertEqual(len(self.reads), 2)

    def test_notification_does_not_replace_a_scan_if_other_lanes_may_be_due(self):
        lanes = self.lanes(Lane("a", 9, 0, -1))
        lanes.due()
        lanes.expire()
        lanes.notify([Lane("a", 0, 0)])
        self.assertEqual(self.order(lanes), [("a", 9)])
        self.assertEqual(len(self.reads), 2)

    def test_notification_revives_a_lane_marked_unclaimable(self):
        lanes = self.lanes(Lane("a", 0, 0, -1, head=7))
        lanes.mark_unclaimable(lanes.due()[0])
        self.assertEqual(self.order(lanes), [])
        lanes.notify([Lane("a", 0, 0)])
        self.assertEqual(self.order(lanes), [("a", 0)])

    def test_notification_does_not_replace_an_overdue_scan(self):
        lanes = self.lanes()
        lanes.due()
        lanes.expire()
        lanes.notify([Lane("a", 0, 0)])
        lanes._clock = lanes._cache._clock = lambda: time.monotonic() + 60
        self.assertEqual(self.order(lanes), [])
        self.assertEqual(len(self.reads), 2)

    def test_only_queues_with_work_take_turns(self):
        lanes = self.lanes(Lane("a", 0, 0, -1), Lane("c", 100, 0, -1))
        lanes.mark_served(Lane("b", 0, 0))
        self.assertEqual(self.order(lanes), [("c", 100), ("a", 0)])

    def test_priority_applies_only_within_a_queue(self):
        lanes = self.lanes(Lane("a", -100, 0, -1), Lane("b", 100, 0, -1))
        self.assertEqual(self.order(lanes), [("a", -100), ("b", 100)])

    def test_longest_due_lane_comes_first_within_a_priority(self):
        alone = Lane("a", 0, 2, -1)
        lanes = self.lanes(alone, Lane("a", 0, 0, -9), queues=["a"])
        self.assertEqual([lane.lease_losses for lane in lanes.due()], [0, 2])
        self.assertTrue(alone.isolated)

    def test_lane_that_is_not_due_is_not_returned(self):
        lanes = self.lanes(Lane("a", 0, 0, 3600), Lane("a", 1, 0, 7200), queues=["a"])
        self.assertEqual(lanes.due(), [])
        self.assertTrue(3500 < lanes.next_due() <= 3601)

    def test_peers_poll_a_delayed_job_at_different_times(self):
        ahead = Lane("a", 0, 0, 1.0, begins_at=datetime(2030, 1, 1, tzinfo=UTC))
        found = []
        for rank in range(4):
            lanes = self.lanes(ahead, count=4, rank=rank)
            lanes.due()
            lanes._clock = lambda lanes=lanes: lanes._read_at
            found.append(round(lanes.next_due(), 4))
        self.assertEqual(len(set(found)), 4)

    def test_wait_is_capped_while_the_cached_scan_may_miss_a_job(self):
        """A worker with a long poll interval is woken once, and must not miss the job."""
        lanes = self.lanes()
        lanes.due()
        lanes._cache._fresh_until = time.monotonic() + 1
        self.assertIsNone(lanes.next_due())
        lanes.due()
        self.assertTrue(0 < lanes.next_due() <= 1)
        lanes._cache._fresh_until = 0.0
        lanes.due()
        self.assertIsNone(lanes.next_due())

    def test_next_due_is_none_without_delayed_jobs(self):
        lanes = self.lanes(Lane("a", 0, 0, -1), queues=["a"])
        self.assertIsNone(lanes.next_due())
        lanes.due()
        self.assertIsNone(lanes.next_due())

    def test_expired_lanes_are_read_again(self):
        lanes = self.lanes(Lane("a", 0, 0, -1), queues=["a"])
        lanes.due()
        lanes._cache._fresh_until += 3600
        lanes.due()
        self.assertEqual(len(self.reads), 1)
        lanes.expire()
        lanes.due()
        self.assertEqual(len(self.reads), 2)

    def test_unclaimable_lane_is_skipped_until_its_head_changes(self):
        lanes = self.lanes(Lane("a", 0, 0, -1, head=7), Lane("b", 0, 0, -1, head=8))
        lanes.mark_unclaimable(lanes.due()[0])
        self.assertEqual(self.order(lanes), [("b", 0)])
        self.assertTrue(0 < lanes.next_due() < 1, "it is asked for again soon")
        lanes.reader.read_all = lambda: [Lane("a", 0, 0, -1, head=9)]
        lanes.expire()
        self.assertEqual(self.order(lanes), [("a", 0)])

    def test_job_retried_at_once_is_seen(self):
        lanes = self.lanes(Lane("a", 0, 0, -1, head=7))
        lane = lanes.due()[0]
        lanes.mark_served(lane)
        # The worker asks once more before it has read the lanes again, while the job runs.
        lanes.mark_unclaimable(lane)
        self.assertFalse(lanes.was_unclaimable(lanes.due_within(0)[0]))
