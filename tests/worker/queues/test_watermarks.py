"""Claims start after the last claimed job, and go back when an earlier job appears."""

import itertools
import math
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest import mock

from django.db import connection
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import Queue, sql, transitions
from django_nobroker.models import Job
from django_nobroker.sql import Lane, Watermark
from django_nobroker.worker.options import WorkerOptions
from django_nobroker.worker.queues import lanes, scans
from django_nobroker.worker.queues.lanes import Lanes
from django_nobroker.worker.queues.peers import Peers
from django_nobroker.worker.queues.scans import CHEAP, KNOWN, TIMED_SCANS, Watermarks
from tests.support.rows import alter
from tests.support.work import Quiet
from tests.support.workbench import Bench

TAGS = ["writes"]

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)


def job(available_at, id=7):
    return Job(id=id, available_at=available_at)


def lane(queue="a", begins_at=None, due_in=-1.0):
    return Lane(queue, 0, 0, due_in, head=begins_at, begins_at=begins_at)


class MarksTests(SimpleTestCase):
    def test_unread_lane_has_no_watermark(self):
        self.assertIsNone(Watermarks()[lane()])

    def test_watermark_advances_with_claims_and_resets_with_scans(self):
        marks = Watermarks()
        marks.seen([lane(begins_at=NOON), lane("b", NOON - HOUR)])
        self.assertEqual(marks[lane()], (NOON, 0))
        marks.taken(lane(), job(NOON + HOUR))
        self.assertEqual(marks[lane()], (NOON + HOUR, 7))
        marks.seen([lane(begins_at=NOON - HOUR)])
        self.assertEqual(marks[lane()], (NOON - HOUR, 0))
        self.assertEqual(marks[lane("b")], (NOON - HOUR, 0))

    def test_watermark_is_never_in_the_future(self):
        marks = Watermarks()
        marks.seen([lane(begins_at=NOON + HOUR, due_in=3600.0)])
        self.assertEqual(marks[lane()], (NOON, 0))

    def test_scan_without_a_time_keeps_the_watermark(self):
        marks = Watermarks()
        marks.taken(lane(), job(NOON))
        marks.seen([lane()])
        self.assertEqual(marks[lane()], (NOON, 7))

    @tag("lengthy")
    def test_number_of_watermarks_is_bounded(self):
        marks = Watermarks()
        for number in range(scans.MAX_LANES + 1):
            marks.taken(lane("first"), job(NOON))
            marks.taken(lane(f"queue{number}"), job(NOON))
        self.assertIsNotNone(marks[lane("first")])
        self.assertIsNone(marks[lane("queue0")])
        self.assertIsNotNone(marks[lane(f"queue{number}")])


class SlowScanTests(SimpleTestCase):
    """Where reading all lanes takes long, only the heads of those known are looked at."""

    def lanes(self, *found, took):
        self.reads = []

        def read():
            self.reads.append("all")
            return list(found)

        def read_heads(lanes):
            self.reads.append([lane.queue for lane in lanes])
            return [lane for lane in lanes if lane.queue in self.alive]

        self.alive = {lane.queue for lane in found}
        clock = iter(range(10**9))
        reader = SimpleNamespace(read_all=read, read_some=read_heads)
        lanes = Lanes(WorkerOptions.checked(), reader, Peers())
        self.cache = lanes._cache
        self.cache._clock = lambda: next(clock) * took / 2
        return lanes

    def due(self, lanes):
        lanes.expire()
        return {lane.queue for lane in lanes.due()}

    def test_slow_full_scans_are_replaced_by_head_reads(self):
        lanes = self.lanes(lane("a"), lane("b"), took=4 * CHEAP)
        for _ in range(TIMED_SCANS):
            self.assertEqual(self.due(lanes), {"a", "b"})
        self.alive = {"b"}
        self.assertEqual(self.due(lanes), {"b"})
        self.alive = {"a"}
        self.assertEqual(self.due(lanes), {"a"}, "one that was empty is looked at still")
        self.assertEqual(self.reads[:TIMED_SCANS], ["all"] * TIMED_SCANS)
        self.assertEqual([sorted(read) for read in self.reads[TIMED_SCANS:]], [["a", "b"]] * 2)

    def test_only_a_full_scan_shows_that_a_lane_is_drained(self):
        lanes = self.lanes(lane("a"), took=4 * CHEAP)
        for _ in range(TIMED_SCANS):
            self.due(lanes)
        self.assertTrue(lanes.is_drained(lane("b")))
        self.due(lanes)
        self.assertFalse(lanes.is_drained(lane("b")))

    def test_full_scan_still_runs_periodically(self):
        lanes = self.lanes(lane("a"), took=4 * CHEAP)
        for _ in range(1000):
            self.due(lanes)
        self.assertGreater(self.reads.count("all"), 1)
        self.assertLess(self.reads.count("all"), 100)

    def test_occasional_slow_scan_does_not_stop_full_scans(self):
        lanes = self.lanes(lane("a"), took=4 * CHEAP)
        for _ in range(TIMED_SCANS - 1):
            self.due(lanes)
        self.cache._clock = itertools.repeat(1000.0).__next__
        for _ in range(5):
            self.due(lanes)
        self.assertEqual(self.reads, ["all"] * (TIMED_SCANS + 4))

    def test_fast_full_scans_run_every_time(self):
        lanes = self.lanes(lane("a"), took=CHEAP / 100)
        for _ in range(5):
            self.due(lanes)
        self.assertEqual(self.reads, ["all"] * 5)

    def test_full_scan_runs_every_time_with_many_lanes(self):
        many = [lane(f"queue{number}") for number in range(KNOWN + 1)]
        lanes = self.lanes(*many, took=4 * CHEAP)
        for _ in range(5):
            self.due(lanes)
        self.assertEqual(self.reads, ["all"] * 5)

    def test_full_scan_runs_every_time_while_no_lane_is_known(self):
        lanes = self.lanes(took=4 * CHEAP)
        for _ in range(5):
            self.due(lanes)
        self.assertEqual(self.reads, ["all"] * 5)

    def test_idle_check_always_runs_a_full_scan(self):
        lanes = self.lanes(lane("a"), took=4 * CHEAP)
        for _ in range(3):
            lanes.due_within(0.0)
        self.assertEqual(self.reads, ["all"] * 3)


class ClaimTests(Quiet, TestCase):
    def payloads(self, bench):
        bench.claimer.lanes.expire()
        return [claimed.job.payload for claimed in bench.claimer.claim()]

    def test_job_inserted_before_the_watermark_is_found(self):
        Queue().enqueue_many([1, 2, 3])
        bench = Bench(concurrency=100)
        self.assertEqual(self.payloads(bench), [1, 2, 3])
        alter(Queue().enqueue("late"), available_at="2020-01-01 00:00:00+00:00")
        self.assertEqual(self.payloads(bench), ["late"])

    def test_released_job_is_found_again(self):
        Queue().enqueue_many([1, 2, 3])
        bench = Bench(concurrency=100)
        first, *_ = bench.claimer.claim()
        Queue().enqueue(4)
        bench.finish(first, seconds=None)
        self.assertEqual(self.payloads(bench), [1, 4])

    def after_a_keys_first_job(self):
        """Return a worker that has found nothing due, and whose next round admits job 2."""
        Queue().enqueue_many([1, 2], ordered="key")
        bench = Bench(concurrency=2)
        bench.context.paused.renew()
        # However slow the machine is, that scan counts as recent.
        self.enterContext(mock.patch.object(lanes, "NOTHING_DUE_FOR", math.inf))
        [first] = bench.claimer.claim()
        self.assertEqual(self.payloads(bench), [])
        bench.finish(first)
        return bench

    def test_admitted_job_before_the_watermark_is_claimed_in_the_same_poll(self):
        self.assertEqual(self.payloads(self.after_a_keys_first_job()), [2])

    def test_admitted_job_does_not_overtake_a_higher_priority(self):
        bench = self.after_a_keys_first_job()
        Queue().enqueue("urgent", priority=5)
        self.assertEqual(self.payloads(bench), ["urgent", 2])

    def test_claim_starts_at_the_first_scanned_job(self):
        old, new = Queue().enqueue_many(["old", "new"])
        alter(old, available_at="2020-01-01 00:00:00+00:00")
        bench = Bench(concurrency=100)
        marks = bench.lanes.reader.watermarks
        [read] = bench.lanes.due()
        self.assertEqual(marks[read], (datetime(2020, 1, 1, tzinfo=UTC), 0))
        self.assertEqual(self.payloads(bench), ["old", "new"])
        new.refresh_from_db()
        self.assertEqual(marks[read], (new.available_at, new.id))

    def test_job_due_before_a_delayed_head_becomes_the_head(self):
        Queue().enqueue("later", delay=3600)
        bench = Bench(concurrency=1)
        [read] = bench.lanes.due_within(math.inf)
        Queue().enqueue("now")
        [head] = bench.lanes.reader.read_some([read])
        self.assertLess(head.begins_at, read.begins_at)

    def test_jobs_with_the_same_due_time_are_all_claimed(self):
        jobs = Queue().enqueue_many(range(6))
        for job in jobs:
            alter(job, available_at="2020-01-01 00:00:00.123+00:00")
        bench = Bench(concurrency=2)
        found = []
        while claimed := bench.claimer.claim():
            found += [one.job.payload for one in claimed]
            for one in claimed:
                bench.finish(one, seconds=10.0)
        self.assertEqual(found, list(range(6)))

    def test_claim_starts_after_the_watermark_job(self):
        jobs = Queue().enqueue_many(range(6))
        for one in jobs:
            alter(one, available_at="2020-01-01 00:00:00+00:00")
        mark = Watermark(datetime(2020, 1, 1, tzinfo=UTC), jobs[2].id)
        claim = sql.ClaimQuery(Lane("default", 0, 0), 10, "tests", 60.0, since=mark)
        found = [one.payload for one in transitions.lease("default", claim)]
        self.assertEqual(found[-3:], [3, 4, 5])
        if connection.vendor in {"postgresql", "mysql"}:
            self.assertEqual(len(found), 3)


class HeadsTests(Quiet, TestCase):
    def heads(self, *starts):
        found = sql.dialect(connection).heads(connection, starts)
        return {lane.queue: lane for lane in found}

    def test_head_is_the_first_job_from_the_watermark(self):
        early, late = Queue("a").enqueue("early"), Queue("a").enqueue("late")
        alter(early, available_at="2020-01-01 00:00:00+00:00")
        alter(late, available_at="2021-01-01 00:00:00+00:00")
        Queue("b").enqueue("b")
        a, b = lane("a"), lane("b")
        found = self.heads((a, None), (b, None))
        self.assertEqual(set(found), {"a", "b"})
        self.assertEqual(found["a"].begins_at, datetime(2020, 1, 1, tzinfo=UTC))
        self.assertLess(found["a"].due_in, 0)
        found = self.heads((a, Watermark(datetime(2020, 6, 1, tzinfo=UTC))))
        self.assertEqual(set(found), {"a"})

    def test_heads_match_a_full_scan(self):
        Queue("a").enqueue(1, priority=3)
        Queue("b").enqueue(2, delay=3600)
        dialect = sql.dialect(connection)
        read = dialect.lanes(connection)
        heads = dialect.heads(connection, [(lane, Watermark(lane.begins_at)) for lane in read])
        self.assertEqual(len(read), 2)
        self.assertEqual(set(heads), set(read))
        key = {lane: (lane.head, lane.begins_at) for lane in read}
        self.assertEqual({lane: (lane.head, lane.begins_at) for lane in heads}, key)

    def test_empty_lanes_have_no_head(self):
        Queue("a").enqueue(1)
        self.assertEqual(set(self.heads((lane("a"), None), (lane("b"), None))), {"a"})
        self.assertEqual(self.heads(), {})
