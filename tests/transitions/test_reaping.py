"""Housekeeping: expired leases end, and old jobs are deleted."""

import time
from datetime import timedelta
from unittest import mock

from django.db import Error, IntegrityError, OperationalError, connection
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import BackoffPolicy, Limit, Queue, conf, sql, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.events import report_and_count
from django_nobroker.exceptions import LeaseLost
from django_nobroker.models import Attempt, Job, Message
from django_nobroker.transitions import reaping
from django_nobroker.values.failures import Failure
from tests.support.rows import age, alter, bring_forward, expire, insert, seen_expired, snapshot
from tests.support.work import Quiet, states

LONG = 1e9
OPTIONS = conf.QueueOptions(backoff=BackoffPolicy(base=100, jitter=0))
OLD = "2000-01-01 00:00:00"


def reap(in_touch=LONG, options=lambda name: OPTIONS, **kwargs):
    return transitions.reap("default", options, in_touch=in_touch, **kwargs)


def leased(count=1, queue="default", **terms):
    Queue(queue).enqueue_many(range(count), **terms)
    return Queue(queue).lease(count)


class ReapTests(Quiet, TestCase):
    def test_reaped_job_is_retried_after_the_backoff(self):
        [held] = leased()
        expire(held)
        self.assertEqual(reap(), 1)
        job = Queue().get(id=held.id)
        self.assertEqual((job.state, job.attempts, job.fence), ("ready", 1, 2))
        self.assertEqual((job.lease_losses, job.leased_by, job.lease_expires_at), (1, "", None))
        self.assertEqual(job.last_error, f"LeaseLost: lease expired, held by {held.leased_by}")
        attempt = Attempt.objects.get()
        self.assertAlmostEqual(job.available_at, attempt.ended_at + timedelta(seconds=100),
                               delta=timedelta(seconds=5))  # fmt: skip
        self.assertEqual((attempt.number, attempt.fence), (1, held.fence))
        self.assertEqual((attempt.worker, attempt.message), (held.leased_by, job.last_error))

    def test_dead_with_the_reason_when_attempts_are_used_up(self):
        [held] = leased(max_attempts=1)
        expire(held)
        self.assertEqual(reap(), 1)
        job = Queue().dlq()[0]
        self.assertEqual(job, held)
        message = (
            f"LeaseLost: lease expired, held by {held.leased_by}; its handler may have started"
        )
        self.assertEqual(job.last_error, message)
        self.assertIsNotNone(job.finished_at)

    def test_reaped_job_is_logged(self):
        [held] = leased()
        expire(held)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            reap(report=report_and_count)
        self.assertIn(str(held), logs.output[0])
        self.assertEqual((logs.records[0].job_id, logs.records[0].attempt), (held.id, 1))

    def test_reaped_last_attempt_logs_an_error_with_lease_lost(self):
        [held] = leased(max_attempts=1)
        expire(held)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            reap(report=report_and_count)
        self.assertIn(str(held), logs.output[0])
        _, error, _ = logs.records[0].exc_info
        self.assertIsInstance(error, LeaseLost)
        self.assertIn("lease expired, held by", str(error))

    def test_job_that_always_crashes_becomes_a_dead_letter(self):
        job = Queue().enqueue({}, max_attempts=3)
        for _ in range(3):
            bring_forward(job)
            expire(Queue().lease_one())
            reap()
        job = Queue().get(id=job.id)
        self.assertEqual((job.state, job.attempts, job.lease_losses), ("dead", 3, 3))
        self.assertEqual(job.failed_attempts.count(), 3)

    def test_unexpired_leases_are_not_reaped(self):
        leased(3)
        self.assertEqual(reap(), 0)
        self.assertEqual(Queue().stats().leased, 3)

    def test_reap_waits_until_connected_for_a_whole_timeout(self):
        [held] = leased()
        expire(held)
        self.assertEqual(reap(in_touch=29.9), 0)
        self.assertEqual(Queue().get(id=held.id).state, "leased")
        self.assertEqual(reap(in_touch=30), 1)

    def test_each_queue_is_reaped_by_its_own_timeout(self):
        for name in ("quick", "slow"):
            expire(*leased(queue=name))
        timeouts = {"quick": 300.0, "slow": 900.0}
        done = reap(600, lambda name: conf.QueueOptions(visibility_timeout=timeouts[name]))
        self.assertEqual(done, 1)
        self.assertEqual(Queue("slow").stats().leased, 1)

    def test_reap_can_be_limited_to_named_queues(self):
        for name in ("a", "b"):
            expire(*leased(queue=name))
        self.assertEqual(reap(queues=["b"]), 1)
        self.assertEqual(Queue("a").stats().leased, 1)
        self.assertEqual(reap(queues=[]), 0)

    @tag("exhaustive", "locks")
    def test_reap_works_in_batches(self):
        expire(*leased(reaping.REAP_CHUNK + 5))
        self.assertEqual(reap(), reaping.REAP_CHUNK)
        self.assertEqual(reap(), 5)
        self.assertEqual(reap(), 0)

    def test_delayed_reap_changes_nothing(self):
        """By a lock, for example: renewals of other workers may have waited as long."""
        jobs = leased(2)
        expire(*jobs)
        before = [snapshot(job) for job in jobs]
        patience = OPTIONS.visibility_timeout * reaping.PATIENCE
        with self.assertNoLogs("django_nobroker"), self.assertRaises(transitions.HeldUp):
            reap(asked=time.monotonic() - patience - 0.001)
        self.assertEqual([snapshot(job) for job in jobs], before)
        self.assertEqual(reap(asked=time.monotonic() - patience / 2), 2)

    def test_reap_patience_follows_the_queues_timeout(self):
        for name in ("quick", "slow"):
            expire(*leased(queue=name))
        timeouts = {"quick": 40.0, "slow": 900.0}

        def reap_late(queue):
            options = lambda name: conf.QueueOptions(visibility_timeout=timeouts[name])  # noqa: E731
            return reap(options=options, asked=time.monotonic() - 20, queues=[queue])

        self.assertRaises(transitions.HeldUp, reap_late, "quick")
        self.assertEqual(reap_late("slow"), 1)
        self.assertEqual(Queue("quick").stats().leased, 1)

    def test_leases_of_other_programs_are_reaped(self):
        insert("{broken", state="leased", lease_expires_at=OLD, leased_at=OLD)
        insert("{}", state="leased", lease_expires_at=OLD, attempts=32767, max_attempts=32767)
        insert("{}", state="leased", lease_expires_at=OLD, fence=2**62 - 1, lease_losses=32767)
        insert("{}", state="leased", lease_expires_at=OLD, leased_by="x" * 190)
        expire(*leased(5))
        self.assertEqual(reap(), 9)
        self.assertEqual(Queue().stats()._replace(ready=0, delayed=0)[2:], (0, 0, 1, 0, 9))
        self.assertEqual(len(Queue().list_jobs()), 9)
        self.assertIn("an unknown worker", Job.objects.filter(attempts=0).first().last_error)


class OtherWaysToReapTests(Quiet, TestCase):
    def test_reap_can_be_limited_to_some_workers(self):
        remote, local = jobs = leased(2)
        expire(*jobs)
        alter(remote, leased_by="http:agent")
        self.assertEqual(reap(holder_prefix="http:"), 1)
        self.assertEqual(states(remote, local), ["ready", "leased"])

    def test_recover_reports_and_yields_each_job_once(self):
        jobs = [*leased(2), *leased(max_attempts=1)]
        expire(*jobs)
        reported = []
        with mock.patch.object(reaping, "REAP_CHUNK", 2):
            found = list(transitions.recover("default", reported.extend))
        self.assertCountEqual(found, [(job.id, job.max_attempts == 1) for job in jobs])
        self.assertCountEqual([outcome.job for outcome in reported], jobs)
        classes = set(Job.objects.values_list("error_class", flat=True))
        self.assertEqual(classes, {Failure.of(LeaseLost()).error_class})

    def test_job_that_is_settled_meanwhile_is_not_reported(self):
        done, _ = jobs = leased(2)
        expire(*jobs)
        read = reaping._locked

        def read_and_ack(expired):
            found = read(expired)
            Queue().ack(done)
            return found

        with mock.patch.object(reaping, "_locked", read_and_ack):
            self.assertEqual(reap(), 1)


class PendingTests(TestCase):
    def assert_pending(self, expired=(), *, has_gates=False, has_messages=False):
        self.assertEqual(reaping.pending("default", None), ([*expired], has_gates, has_messages))
        self.assertEqual(reaping.queues_with_expired("default", None), [*expired])

    def test_each_kind_of_maintenance_is_found(self):
        [job] = leased()
        self.assert_pending()
        Message.objects.create(job=job.id, name="go", value="1")
        self.assert_pending(has_messages=True)
        Message.objects.update(delivered_at=Ahead(0))
        expire(job)
        self.assert_pending(["default"])
        Queue().enqueue(1, limit=Limit(1, "erp"))
        self.assert_pending(["default"], has_gates=True)


class RefusedRowTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.jobs = leased(3)
        expire(*self.jobs)
        apply = reaping.settle.apply

        def refuse_second(alias, outcomes):
            ended = apply(alias, outcomes)
            if self.jobs[1].id in ended:
                raise IntegrityError("a trigger of the project")
            return ended

        self.enterContext(mock.patch.object(reaping.settle, "apply", refuse_second))

    def test_row_that_the_database_refuses_does_not_stop_the_others(self):
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            self.assertEqual(reap(), 2)
        self.assertEqual(states(*self.jobs), ["ready", "leased", "ready"])
        self.assertEqual([record.job_id for record in logs.records], [self.jobs[1].id])

    def test_conflict_is_left_to_the_caller_to_repeat(self):
        with (
            mock.patch.object(type(sql.dialect(connection)), "is_conflict", return_value=True),
            self.assertRaises(IntegrityError),
        ):
            reap()
        self.assertEqual(states(*self.jobs), ["leased"] * 3)


class SeenExpiredTests(Quiet, TestCase):
    """The row records when an expiry was first seen, so any process can end the lease."""

    def setUp(self):
        super().setUp()
        [self.job] = leased()
        expire(self.job)

    def note(self):
        return transitions.note_expired("default", ["default"])

    def seen_at(self):
        return Job.objects.get(pk=self.job.pk).expired_seen_at

    def test_noted_lease_is_reaped_one_timeout_later(self):
        self.assertEqual((reap(in_touch=0), self.note(), reap(in_touch=0)), (0, 1, 0))
        seen_expired(self.job, seconds=29)
        self.assertEqual(reap(in_touch=0), 0)
        seen_expired(self.job, seconds=31)
        self.assertEqual(reap(in_touch=0), 1)

    def test_expiry_is_noted_only_once(self):
        self.note()
        first = self.seen_at()
        self.assertEqual((self.note(), self.seen_at()), (0, first))

    def test_renewal_voids_a_noted_expiry(self):
        seen_expired(self.job, seconds=60)
        alter(self.job, lease_expires_at=Ahead(-5))
        self.assertEqual(reap(in_touch=0), 0)
        before = self.seen_at()
        self.assertEqual(self.note(), 1)
        self.assertGreater(self.seen_at(), before)

    def test_expiry_mark_in_the_future_is_reset(self):
        seen_expired(self.job, seconds=-60)
        self.assertEqual((reap(in_touch=0), self.note(), self.note()), (0, 1, 0))

    def test_next_lease_voids_a_noted_expiry(self):
        seen_expired(self.job, seconds=31)
        reap(in_touch=0)
        bring_forward(self.job)
        self.assertEqual(Queue().lease_one(), self.job)
        alter(self.job, lease_expires_at=Ahead(-1))
        self.assertEqual((reap(in_touch=0), self.note()), (0, 1))

    def test_only_expired_leases_of_the_given_queues_are_noted(self):
        expire(*leased(queue="other"))
        self.assertEqual((self.note(), self.note()), (1, 0))
        self.assertEqual(Job.objects.filter(expired_seen_at=None).get().queue, "other")
        self.assertEqual(transitions.note_expired("default", []), 0)


class PruneTests(TestCase):
    def settled(self, state, queue="default", seconds=None, count=1):
        jobs = Queue(queue).enqueue_many(range(count))
        for job in jobs:
            alter(job, state=state, finished_at=OLD + "Z")
            if seconds is not None:
                age(job, seconds=seconds)
        return jobs

    def prune(self, default=OPTIONS, queues=None, **kwargs):
        return transitions.prune("default", default, queues or {}, **kwargs)

    def left(self):
        return sorted(Job.objects.values_list("state", flat=True))

    def test_done_and_cancelled_jobs_are_pruned_after_keep_done(self):
        for state in ("done", "cancelled", "dead"):
            self.settled(state, seconds=86300)
            self.settled(state, seconds=86500)
        self.assertEqual(self.prune(), 2)
        self.assertEqual(self.left(), ["cancelled", "dead", "dead", "done"])

    def test_dead_letters_are_pruned_only_with_keep_dead(self):
        self.settled("dead")
        self.assertEqual(self.prune(), 0)
        self.assertEqual(self.prune(conf.QueueOptions(keep_dead=3600)), 1)

    def test_keep_done_none_keeps_jobs_forever(self):
        self.settled("done")
        self.assertEqual(self.prune(conf.QueueOptions(keep_done=None)), 0)

    def test_each_queue_uses_its_own_retention(self):
        for name in ("a", "b", "c"):
            self.settled("done", queue=name, seconds=3600)
        queues = {
            "a": conf.QueueOptions(keep_done=60),
            "b": conf.QueueOptions(keep_done=None),
        }
        self.assertEqual(self.prune(queues=queues), 1)
        self.assertEqual(self.prune(conf.QueueOptions(keep_done=1), queues=queues), 1)
        self.assertEqual(Job.objects.get().queue, "b")

    def test_live_jobs_are_never_touched(self):
        for job in Queue().enqueue_many([1, 2]):
            alter(job, created_at=OLD + "Z", available_at=OLD + "Z")
        Queue().lease_one()
        forgets = conf.QueueOptions(keep_done=0, keep_dead=0)
        self.assertEqual(self.prune(forgets), 0)
        self.assertEqual(self.left(), ["leased", "ready"])

    def test_attempts_are_deleted_with_their_job(self):
        [held] = leased(max_attempts=1)
        Queue().nack(held, error="x")
        [other] = leased(max_attempts=1)
        Queue().nack(other, error="y")
        age(held)
        self.assertEqual(self.prune(conf.QueueOptions(keep_dead=3600)), 1)
        self.assertEqual(Attempt.objects.get().job, other)

    def test_prune_works_in_batches(self):
        self.settled("done", count=7)
        self.assertEqual([self.prune(limit=3) for _ in range(4)], [3, 3, 1, 0])

    def test_prune_costs_one_query_per_state_with_a_retention(self):
        with self.assertNumQueries(2):
            self.prune()
        with self.assertNumQueries(3):
            self.prune(conf.QueueOptions(keep_dead=3600))
        with self.assertNumQueries(0):
            self.prune(conf.QueueOptions(keep_done=None))


class LostConnectionTests(TransactionTestCase):
    def lose_connection(self, *args):
        if self.earlier_errors:
            raise self.earlier_errors.pop()
        connection.connection.close()
        raise OperationalError("server closed the connection unexpectedly")

    def test_row_is_not_blamed_and_is_recovered_later(self):
        expire(*leased())
        for self.earlier_errors in ([], [IntegrityError()]):
            with (
                mock.patch.object(reaping.settle, "apply", self.lose_connection),
                self.assertNoLogs("django_nobroker"),
                self.assertRaises(Error),
            ):
                reap()
        self.assertEqual(reap(), 1)
