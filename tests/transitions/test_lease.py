"""lease: ready -> leased, in the order of the lane, committed before any work starts."""

from datetime import datetime, timedelta
from importlib import import_module
from unittest import mock, skipIf

from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Queue, QueueError, sql, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.exceptions import LeaseInTransaction
from django_nobroker.models import Job
from django_nobroker.policies import Policy
from django_nobroker.transitions import expiry, on_dead
from tests.support.rows import HOUR, alter, expire
from tests.support.work import Quiet


class LeaseTests(TestCase):
    def test_lease_returns_the_job_as_it_is_stored(self):
        job = Queue().enqueue({})
        [held] = Queue(visibility_timeout=60).lease()
        stored = Job.objects.get(pk=job.pk)
        self.assertEqual((stored.state, stored.attempts, stored.fence), ("leased", 1, 1))
        self.assertTrue(stored.leased_by)
        self.assertEqual(stored.lease_expires_at - stored.leased_at, timedelta(seconds=60))
        self.assertEqual(stored.started_at, stored.leased_at)
        for field in Job._meta.concrete_fields:
            with self.subTest(field=field.name):
                mine, theirs = getattr(held, field.attname), getattr(stored, field.attname)
                if isinstance(mine, datetime):
                    # MySQL answers before it writes, by the clock of each statement.
                    self.assertLess(abs(mine - theirs), timedelta(seconds=5))
                    self.assertLessEqual(mine, theirs)
                else:
                    self.assertEqual(mine, theirs)

    def test_visibility_timeout_can_be_set_for_one_lease(self):
        Queue().enqueue({})
        [held] = Queue().lease(visibility_timeout=timedelta(minutes=5))
        self.assertEqual(held.lease_expires_at - held.leased_at, timedelta(minutes=5))

    def test_the_first_start_is_kept(self):
        Queue().enqueue({})
        Queue().nack(Queue().lease_one(), delay=0)
        first = Queue().list_jobs()[0]
        second = Queue().lease_one()
        self.assertEqual((second.attempts, second.fence), (2, 3))
        self.assertEqual(second.started_at, first.started_at)

    def test_new_lease_resets_the_progress(self):
        Queue().enqueue({})
        held = Queue().lease_one()
        Queue().progress(held, 0.5, "half")
        Queue().nack(held, delay=0)
        held = Queue().lease_one()
        self.assertEqual((held.progress, held.progress_note), (None, ""))

    def test_attempts_do_not_overflow(self):
        job = Queue().enqueue({})
        alter(job, attempts=32_767, fence=2**62 - 1)
        held = Queue().lease_one()
        self.assertEqual((held.attempts, held.fence), (32_767, 0))
        Queue().ack(held)

    def test_no_job_is_leased_twice(self):
        Queue().enqueue_many(range(10))
        leased = [job.id for _ in range(4) for job in Queue().lease(3)]
        self.assertEqual(len(leased), 10)
        self.assertEqual(len(set(leased)), 10)

    def test_only_due_ready_jobs_are_leased(self):
        Queue().enqueue({}, delay=3600)
        Queue("other").enqueue({})
        for state in ("done", "dead", "cancelled"):
            alter(Queue().enqueue({}), state=state, finished_at="2026-01-01T00:00:00Z")
        self.assertEqual(Queue().lease(10), [])
        self.assertIsNone(Queue().lease_one())

    def test_invalid_counts_and_timeouts_are_refused(self):
        for count in (0, -1, 1.5, "1", None, True):
            with self.subTest(count=count), self.assertNumQueries(0):
                self.assertRaises(QueueError, Queue().lease, count)
        for seconds in (0, 0.09, -1, 10**12, float("nan"), "x"):
            with self.subTest(seconds=seconds), self.assertRaises(QueueError):
                Queue().lease(visibility_timeout=seconds)
            with self.subTest(seconds=seconds), self.assertRaises(QueueError):
                Queue(visibility_timeout=seconds)

    def test_lease_can_last_ten_years(self):
        Queue().enqueue({})
        held = Queue().lease_one(visibility_timeout=timedelta(days=3653))
        self.assertEqual(held.lease_expires_at - held.leased_at, timedelta(days=3653))


class OrderTests(TestCase):
    def test_jobs_are_ordered_by_priority_then_time_then_id(self):
        for payload, priority in (("a", 0), ("b", 0), ("c", 5), ("d", -5), ("e", 5)):
            Queue().enqueue(payload, priority=priority)
        alter(Queue().list_jobs()[1], available_at="2026-01-01T00:00:00Z")
        self.assertEqual([job.payload for job in Queue().lease(10)], ["c", "e", "b", "a", "d"])

    def test_one_lease_call_spans_several_lanes(self):
        for priority in (1, 2, 3):
            Queue().enqueue_many([priority, priority], priority=priority)
        self.assertEqual([job.payload for job in Queue().lease(5)], [3, 3, 2, 2, 1])

    def test_job_with_a_lost_lease_is_leased_alone(self):
        Queue().enqueue_many(["a", "b", "c"])
        alter(Queue().list_jobs()[0], lease_losses=1)
        batches = [[job.payload for job in Queue().lease(10)] for _ in range(2)]
        self.assertCountEqual(batches, [["a"], ["b", "c"]])

    def test_future_jobs_of_a_higher_priority_do_not_hide_others(self):
        Queue().enqueue_many(range(5), priority=9, delay=3600)
        job = Queue().enqueue("now")
        self.assertEqual(Queue().lease(10), [job])


class LanesTests(TestCase):
    def lanes(self, queues=None):
        found = sql.dialect(connection).lanes(connection, queues)
        return {(lane.queue, lane.priority, lane.lease_losses): lane.due_in for lane in found}

    def test_every_lane_is_listed_once(self):
        for queue in ("a", "b", "B"):
            Queue(queue).enqueue_many(range(3))
            Queue(queue).enqueue(1, priority=-3, delay=600)
        alter(Queue("a").list_jobs()[0], lease_losses=2)
        found = self.lanes()
        self.assertEqual(
            set(found),
            {(queue, priority, 0) for queue in "abB" for priority in (0, -3)} | {("a", 0, 2)},
        )
        self.assertLessEqual(found["b", 0, 0], 0)
        self.assertAlmostEqual(found["b", -3, 0], 600, delta=60)

    def test_lanes_can_be_limited_to_named_queues(self):
        for queue in ("a", "b", "c"):
            Queue(queue).enqueue({})
        self.assertEqual(set(self.lanes(["b", "c", "nobody"])), {("b", 0, 0), ("c", 0, 0)})
        self.assertEqual(self.lanes(["nobody"]), {})
        self.assertEqual(self.lanes([]), {})

    def test_no_lane_without_ready_jobs(self):
        Queue().enqueue({})
        Queue().lease()
        self.assertEqual(self.lanes(), {})


class KindsTests(TestCase):
    def lease(self, **kinds):
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), 10, "me", 30.0, **kinds)
        return [job.payload for job in transitions.lease("default", claim)]

    def setUp(self):
        Queue().enqueue("payload")
        alter(Queue().enqueue("task"), task="app.tasks.send")

    def test_lease_can_exclude_tasks(self):
        self.assertEqual(self.lease(payloads=True, tasks=False), ["payload"])

    def test_lease_can_exclude_payload_jobs(self):
        self.assertEqual(self.lease(payloads=False, tasks=True), ["task"])

    def test_lease_can_take_tasks_and_payload_jobs(self):
        self.assertEqual(self.lease(payloads=True, tasks=True), ["payload", "task"])


@tag("exhaustive", "locks")
class LargePayloadTests(TestCase):
    """Payloads of over 32 KB can be deferred."""

    SIZES = (10, 32_768, 32_769, 1_000_000)

    def lease(self, **options):
        # With its quotes each is as long as its size says.
        Queue().enqueue_many(["x" * (size - 2) for size in self.SIZES])
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), 10, "me", 30.0, **options)
        return transitions.lease("default", claim)

    @skipIf(
        connection.vendor == "sqlite" and not sql.dialect(connection).has_single_writer,
        "on the plain path all of them come with the answer",
    )
    def test_large_payloads_are_loaded_on_demand(self):
        jobs = self.lease(large=False)
        self.assertEqual(
            [job.holds("payload_text") for job in jobs[2:]],
            [False, False],
        )
        self.assertEqual(tuple(len(job.payload_text) for job in jobs), self.SIZES)
        self.assertEqual({job.payload.strip("x") for job in jobs}, {""})

    def test_small_payloads_cost_no_query(self):
        jobs = self.lease(large=False)
        with self.assertNumQueries(0):
            self.assertEqual([len(job.payload) for job in jobs[:2]], [8, 32_766])

    def test_manual_lease_loads_all_payloads(self):
        Queue().enqueue_many(["x" * size for size in self.SIZES])
        jobs = Queue().lease(10)
        self.assertTrue(all(job.holds("payload_text") for job in jobs))


class WindowTests(TestCase):
    """A lane can be scanned in windows, for few tasks among many payload jobs."""

    def windows(self, count):
        """Return the tasks that are leased in each window, from the start of the lane on."""
        dialect, lane = sql.dialect(connection), sql.Lane("default", 0, 0)
        since, found = None, []
        while True:
            until = dialect.mark_ahead(connection, lane, since, count)
            claim = sql.ClaimQuery(lane, 10, "me", 30.0, payloads=False, since=since, until=until)
            found.append([job.payload for job in transitions.lease("default", claim)])
            if until is None:
                return found
            self.assertNotEqual(until, since)
            since = until

    def test_each_task_is_found_whether_or_not_times_differ(self):
        for is_apart in (False, True):
            with self.subTest(is_apart=is_apart):
                jobs = Queue().enqueue_many(range(20))
                for place, job in enumerate(jobs if is_apart else ()):
                    alter(job, available_at=Ahead(place - 3600))
                for place in (0, 7, 13, 19):
                    alter(jobs[place], task="app.tasks.send")
                windows = self.windows(5)
                self.assertEqual([one for window in windows for one in window], [0, 7, 13, 19])
                if is_apart:
                    self.assertEqual(windows[0], [0])
                Job.objects.all().delete()

    def test_a_window_is_not_scanned_again(self):
        jobs = Queue().enqueue_many(range(3))
        # One statement: the same time for all.
        Job.objects.update(available_at=Ahead(-60))
        lane = sql.Lane("default", 0, 0)
        end = sql.dialect(connection).mark_ahead(connection, lane, None, 3)
        alter(jobs[0], task="app.tasks.send")
        for since, found in ((end, []), (None, [0])):
            claim = sql.ClaimQuery(lane, 10, "me", 30.0, payloads=False, since=since)
            leased = transitions.lease("default", claim)
            self.assertEqual([job.payload for job in leased], found)


class LastAttemptTests(TestCase):
    """A job that would be dead after a crash is leased only if it can start at once."""

    def lease(self, count, free):
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), count, "me", 30.0, free=free)
        return [job.payload for job in transitions.lease("default", claim)]

    def setUp(self):
        self.jobs = [
            Queue().enqueue(payload, max_attempts=most)
            for payload, most in enumerate((1, 5, 1, 5, 5, 1, 5))
        ]

    def test_prefetch_stops_at_a_job_on_its_last_attempt(self):
        for count, free, leased in (
            (7, None, 7),
            (7, 7, 7),
            (3, 5, 3),
            (7, 6, 7),
            (7, 5, 5),
            (7, 3, 5),
            (4, 3, 4),
            (7, 2, 2),
            (7, 1, 2),
            (7, 0, 0),
        ):
            with self.subTest(count=count, free=free):
                self.assertEqual(self.lease(count, free), list(range(leased)))
                Job.objects.update(state="ready", attempts=0, lease_expires_at=None)

    def test_earlier_attempts_count_towards_the_last_attempt(self):
        alter(self.jobs[4], attempts=4)
        self.assertEqual(self.lease(7, 3), [0, 1, 2, 3])

    def test_jobs_left_by_a_prefetch_can_be_leased_by_others(self):
        self.assertEqual(self.lease(7, 1), [0, 1])
        self.assertEqual(self.lease(7, 7), [2, 3, 4, 5, 6])


class ExpiredHeadTests(Quiet, TestCase):
    """The first job of the lane has expired, so the claim is sent again."""

    def setUp(self):
        super().setUp()
        self.jobs = Queue().enqueue_many(range(5), expires=HOUR)
        alter(self.jobs[0], expires_at=Ahead(-1))

    def lease(self, count, **options):
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), count, "me", 30.0, **options)
        leased = transitions.lease("default", claim)
        self.assertCountEqual(Job.objects.filter(state="leased"), leased)
        return [job.payload for job in leased]

    def test_job_that_is_about_to_expire_is_returned(self):
        def seconds_left(job, default):
            return 0.001 if job.payload else 0.0

        with mock.patch.object(expiry, "seconds_left", seconds_left):
            self.assertEqual(self.lease(2), [1, 2])

    def test_job_on_its_last_attempt_does_not_get_a_slot_that_is_taken(self):
        alter(self.jobs[2], max_attempts=1)
        self.assertEqual(self.lease(2, free=1), [1])

    def test_slow_claim_returns_its_jobs_before_their_leases_expire(self):
        with mock.patch.object(
            import_module(transitions.lease.__module__), "monotonic", side_effect=[0.0, 5.0]
        ):
            self.assertEqual(self.lease(2), [1])


class HookTests(TransactionTestCase):
    """Whoever reaps a payload job finds its handler's `on_dead` in the row."""

    def setUp(self):
        Queue().enqueue(1, max_attempts=1)
        policy = Policy(on_dead="alerts")
        self.claim = sql.ClaimQuery(sql.Lane("default", 0, 0), 1, "me", 30.0, policy=policy)

    def test_hook_is_enqueued_after_the_worker_has_died(self):
        expire(*transitions.lease("default", self.claim))
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        self.assertEqual(Queue("alerts").stats().ready, 1)

    def test_no_job_is_leased_without_its_hook(self):
        with mock.patch.object(on_dead, "record", side_effect=OperationalError):
            self.assertRaises(OperationalError, transitions.lease, "default", self.claim)
        self.assertEqual(Queue().stats().ready, 1)


class InTransactionTests(TransactionTestCase):
    def test_lease_in_a_transaction_is_refused_before_any_write(self):
        Queue().enqueue({})
        with transaction.atomic(), self.assertNumQueries(0):
            with self.assertRaisesMessage(LeaseInTransaction, "outside atomic()"):
                Queue().lease()
            self.assertTrue(connection.is_usable())
        self.assertEqual(Queue().stats().ready, 1)

    def test_claim_of_a_worker_in_a_transaction_is_refused(self):
        claim = sql.ClaimQuery(sql.Lane("default", 0, 0), 1, "me", 30.0)
        with transaction.atomic():
            self.assertRaises(LeaseInTransaction, transitions.lease, "default", claim)

    def test_lease_without_autocommit_is_refused(self):
        Queue().enqueue({})
        transaction.set_autocommit(False)
        try:
            self.assertRaises(LeaseInTransaction, Queue().lease)
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)
        self.assertEqual(Queue().stats().ready, 1)

    def test_lease_is_committed_at_once(self):
        job = Queue().enqueue({})
        Queue().lease()
        connection.close()
        self.assertEqual(Queue().get(id=job.id).state, "leased")


class InATestTests(TestCase):
    def test_lease_works_inside_a_test_transaction(self):
        job = Queue().enqueue({})
        self.assertEqual(Queue().lease_one(), job)

    def test_lease_in_an_atomic_block_of_a_test_is_refused(self):
        Queue().enqueue({})
        with transaction.atomic():
            self.assertRaises(LeaseInTransaction, Queue().lease)
        self.assertEqual(Queue().stats().ready, 1)
