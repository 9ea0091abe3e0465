"""What ends or renews a lease, and what each of these writes."""

from datetime import timedelta
from decimal import Decimal
from unittest import mock

from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import BackoffPolicy, LeaseLost, Queue, QueueError, send, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.exceptions import Interrupted
from django_nobroker.models import Attempt, Job, Step, Ticket
from django_nobroker.transitions import settle
from django_nobroker.values.failures import Failure
from tests.support.rows import HOUR, alter, bring_forward, expire, snapshot


def leased(queue=None, **terms):
    queue = queue or Queue()
    job = queue.enqueue({}, **terms)
    held = queue.lease_one()
    assert held == job
    return held


class Settled(TestCase):
    def assertRow(self, job, **wanted):
        stored = Job.objects.get(pk=job.pk)
        found = {name: getattr(stored, name) for name in wanted}
        self.assertEqual(found, wanted)
        if stored.state != "leased":
            if stored.state != "done":
                self.assertEqual((stored.leased_by, stored.leased_at), ("", None))
            self.assertIsNone(stored.lease_expires_at)
        self.assertEqual(stored.finished_at is None, stored.state in {"ready", "leased"})
        return stored

    def wait(self, job):
        """Return the seconds from the failure to the time when the job is due again."""
        stored = Job.objects.get(pk=job.pk)
        return (stored.available_at - stored.failed_attempts.latest("pk").ended_at).total_seconds()


class AckTests(Settled):
    def test_ack_marks_the_job_done(self):
        held = leased()
        self.assertIsNone(Queue().ack(held))
        self.assertRow(held, state="done", fence=2, attempts=1, last_error=None, error_class="")
        self.assertFalse(Attempt.objects.exists())

    def test_a_success_clears_the_error_but_not_the_history(self):
        held = leased()
        Queue().nack(held, error="out of paper", delay=0)
        held = Queue().lease_one()
        Queue().ack(held)
        self.assertRow(held, state="done", last_error=None, error_class="")
        self.assertEqual(Attempt.objects.get().message, "out of paper")

    def test_ack_with_keep_done_zero_deletes_job_and_history(self):
        with self.settings(NOBROKER={"KEEP_DONE": 0}):
            other = leased()
            Queue().nack(other, error="other", delay=3600)
            held = leased()
            Queue().nack(held, error="x", delay=0)
            Queue().ack(Queue().lease_one())
            self.assertEqual(Job.objects.get(), other)
            self.assertEqual(Attempt.objects.get().message, "other")

    def test_ack_after_the_deadline_counts_if_not_reaped(self):
        held = leased()
        alter(held, lease_expires_at="2026-01-01T00:00:00Z")
        Queue().ack(held)
        self.assertRow(held, state="done")


class NackTests(Settled):
    def test_nack_retries_after_the_backoff(self):
        queue = Queue(backoff=BackoffPolicy(base=100, factor=3, jitter=0.5))
        held = leased(queue)
        again = queue.nack(held, error=ValueError("no stock"))
        self.assertRow(held, state="ready", fence=2, attempts=1, lease_losses=0)
        self.assertEqual((again.state, again.last_error), ("ready", "ValueError: no stock"))
        self.assertEqual(again.error_class, "builtins.ValueError")
        self.assertTrue(49 < self.wait(held) < 101)
        bring_forward(held)
        queue.nack(queue.lease_one())
        self.assertTrue(149 < self.wait(held) < 301)

    def test_nack_uses_the_given_delay(self):
        for delay, wanted in ((0, 0), (timedelta(hours=1), 3600), (-5, 0), (1e-5, 0), (0.25, 0.25)):
            held = leased()
            row = Job.objects.filter(pk=held.pk).annotate(now=Now())
            before = row.get().now
            Queue().nack(held, delay=delay)
            stored = row.get()
            start = stored.available_at - timedelta(seconds=wanted)
            # SQLite's clock counts milliseconds.
            tick = timedelta(milliseconds=1)
            with self.subTest(delay=delay):
                self.assertGreaterEqual(start, before - tick)
                self.assertLessEqual(start, stored.now + tick)
            Queue().purge()

    def test_bad_delays_change_nothing(self):
        held = leased()
        before = snapshot(held)
        for delay in (float("nan"), float("inf"), 10**12, "5", True):
            with self.subTest(delay=delay), self.assertRaises(QueueError):
                Queue().nack(held, delay=delay)
        self.assertEqual(snapshot(held), before)

    def test_dead_when_the_attempts_are_used_up(self):
        held = leased(max_attempts=2)
        self.assertEqual(Queue().nack(held, delay=0).state, "ready")
        again = Queue().nack(Queue().lease_one(), error="the end", delay=5)
        self.assertEqual((again.state, again.attempts, again.last_error), ("dead", 2, "the end"))
        self.assertRow(held, state="dead", fence=4)
        self.assertEqual(Queue().dlq(), [again])

    def test_nack_with_one_attempt_kills_the_job(self):
        self.assertEqual(Queue().nack(leased(max_attempts=1)).state, "dead")

    def test_an_attempt_is_recorded(self):
        held = leased()
        try:
            raise ValueError("no stock")
        except ValueError as error:
            Queue().nack(held, error=error)
        attempt = Attempt.objects.get()
        self.assertEqual((attempt.job_id, attempt.number, attempt.fence), (held.id, 1, held.fence))
        self.assertEqual((attempt.worker, attempt.started_at), (held.leased_by, held.leased_at))
        self.assertEqual(attempt.error_class, "builtins.ValueError")
        self.assertIn("test_an_attempt_is_recorded", attempt.traceback)
        self.assertGreaterEqual(attempt.ended_at, attempt.started_at)

    def test_backoff_is_finite_for_huge_attempt_counts(self):
        for attempts in (50, 500, 5_000, 32_766):
            held = leased(max_attempts=32_767)
            alter(held, attempts=attempts)
            held.attempts = attempts
            again = Queue(backoff=BackoffPolicy(factor=1e6, max_delay=366 * 86400)).nack(held)
            with self.subTest(attempts=attempts):
                self.assertEqual(again.state, "ready")
                self.assertGreater(again.available_at, again.created_at)


class LateTests(Settled):
    """An ack that comes after its lease has expired and was ended."""

    def expired(self, **terms):
        """Return a job whose lease expired, as its old holder has it."""
        held = leased(**terms)
        expire(held)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        return held

    def ack_late(self, held, **options):
        return settle.ack_late("default", settle.acked(held, **options))

    def test_late_ack_finishes_a_job_that_is_ready_again(self):
        held = self.expired()
        self.assertTrue(self.ack_late(held, result="1"))
        self.assertRow(held, state="done", fence=3, result="1", leased_by=held.leased_by)
        # That its lease expired stays in its history.
        self.assertIn("lease expired", Attempt.objects.get().message)

    def test_late_ack_with_a_freed_payload_detects_edits(self):
        for edit in ({}, {"payload_text": '"edited"'}):
            with self.subTest(**edit):
                held = self.expired()
                held.unload_payload()
                Job.objects.filter(pk=held.pk).update(priority=1, **edit)
                self.assertEqual(self.ack_late(held), not edit)

    def test_late_ack_finishes_a_dead_job(self):
        held = self.expired(max_attempts=1)
        self.assertEqual(Queue().dlq(), [held])
        self.assertTrue(self.ack_late(held))
        self.assertRow(held, state="done", last_error=None)

    def test_late_ack_finishes_a_job_that_is_leased_again(self):
        held = self.expired()
        bring_forward(held)
        newer = Queue().lease_one()
        self.assertTrue(self.ack_late(held))
        self.assertRow(held, state="done", fence=4)
        with self.assertRaises(LeaseLost):
            Queue().ack(newer)
        self.assertFalse(self.ack_late(newer))

    def test_late_ack_works_after_several_expired_leases(self):
        held = self.expired(max_attempts=2)
        bring_forward(held)
        newer = Queue().lease_one()
        expire(held)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        self.assertRow(held, state="dead", fence=4)
        self.assertTrue(self.ack_late(held))
        self.assertFalse(self.ack_late(newer))
        self.assertRow(held, state="done", fence=5)

    def test_late_ack_of_a_job_that_had_lost_a_lease_before_counts(self):
        bring_forward(self.expired())
        second = Queue().lease_one()
        expire(second)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        self.assertTrue(self.ack_late(second))

    def test_late_ack_changes_no_other_job(self):
        held, other = self.expired(), Queue().enqueue({})
        before = snapshot(other)
        self.assertTrue(self.ack_late(held))
        self.assertEqual(snapshot(other), before)

    def test_late_ack_can_delete_the_job(self):
        held = self.expired()
        self.assertTrue(self.ack_late(held, forget=True))
        self.assertFalse(Job.objects.exists() or Attempt.objects.exists())

    @tag("exhaustive", "locks")
    def test_late_ack_is_refused_after_any_other_change(self):
        def again(held):
            bring_forward(held)
            return Queue().lease_one()

        rows = Job.objects.all()
        for name, change in {
            "cancelled": lambda held: transitions.cancel(rows),
            "cancelled, requeued": lambda held: (
                transitions.cancel(rows),
                transitions.requeue(rows),
            ),
            "edited": lambda held: transitions.edit(rows, payload_text='{"to": 2}'),
            "edited, leased": lambda held: (
                transitions.edit(rows, payload_text='{"to": 2}'),
                again(held),
            ),
            "done": lambda held: Queue().ack(again(held)),
            "failed": lambda held: Queue().nack(again(held), error="no"),
            "given back": lambda held: settle.apply("default", [settle.released(again(held))]),
            "deleted": lambda held: transitions.delete(rows),
        }.items():
            held = self.expired()
            change(held)
            before = snapshot(held)
            with self.subTest(name):
                self.assertFalse(self.ack_late(held))
                self.assertEqual(snapshot(held), before)
            Queue().purge()

    def test_late_ack_is_refused_after_a_requeue(self):
        for leases in (False, True):
            held = self.expired(max_attempts=1)
            transitions.requeue(Job.objects.all())
            if leases:
                Queue().lease_one()
            with self.subTest(leases=leases):
                self.assertFalse(self.ack_late(held))
            Queue().purge()

    def test_late_ack_is_refused_after_a_cancellation(self):
        held = leased()
        transitions.cancel(Job.objects.all())
        self.assertFalse(self.ack_late(held))
        transitions.requeue(Job.objects.all())
        self.assertFalse(self.ack_late(held))


class ProofTests(Settled):
    """What the rows prove to a worker whose outcome has changed nothing."""

    def was_applied(self, outcome):
        return settle.was_applied("default", outcome)

    def test_same_error_of_an_earlier_attempt_or_another_job_proves_no_failure(self):
        failure = Failure.of("no")
        for held in (leased(Queue("other")), leased()):
            settle.apply("default", [settle.nacked(held, failure, 0)])
            self.assertTrue(self.was_applied(settle.nacked(held, failure, 0)))
        for held in (Queue().lease_one(), leased()):
            Queue().cancel(held)
            self.assertFalse(self.was_applied(settle.nacked(held, failure, 0)))

    def test_release_is_not_proved_by_an_expiry_or_a_cancellation(self):
        released, cancelled, expired = leased(), leased(), leased()
        settle.apply("default", [settle.released(released)])
        Queue().cancel(cancelled)
        expire(expired)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        found = [self.was_applied(settle.released(job)) for job in (released, cancelled, expired)]
        self.assertEqual(found, [True, False, False])

    def test_only_a_cancellation_of_this_lease_counts(self):
        cancelled, done, retried = leased(), leased(), leased()
        Queue().ack(done)
        Queue().nack(retried, delay=HOUR)
        for job in (cancelled, retried):
            Queue().cancel(job)
        found = [settle.is_cancelled("default", job) for job in (cancelled, done, retried)]
        self.assertEqual(found, [True, False, False])


class OtherMovesTests(Settled):
    def apply(self, outcome):
        self.assertEqual(settle.apply("default", [outcome]), {outcome.job.id})

    def test_reject_kills_the_job_at_once(self):
        held = leased(max_attempts=9)
        self.apply(settle.rejected(held, Failure.of("no such user")))
        self.assertRow(held, state="dead", attempts=1, fence=2, last_error="no such user")
        self.assertRow(held, lease_losses=0)
        self.assertEqual(Attempt.objects.get().message, "no such user")

    def test_release_gives_the_attempt_back(self):
        held = leased()
        self.apply(settle.released(held))
        stored = self.assertRow(held, state="ready", attempts=0, fence=2, lease_losses=0)
        self.assertEqual(stored.available_at, held.available_at)
        self.assertEqual(Queue().lease_one(), held)

    def test_interrupted_job_goes_to_the_end_of_its_queue(self):
        first, second = Queue().enqueue_many([1, 2])
        held = Queue().lease_one()
        self.assertEqual(held, first)
        # SQLite's clock may still be in the same millisecond.
        alter(second, available_at=Ahead(-1))
        failure = Failure.of(Interrupted())
        for count in (1, 2):
            self.apply(settle.interrupted(held, failure))
            self.assertRow(held, state="ready", attempts=0, lease_losses=0)
            self.assertEqual(settle.interruptions("default", [first, second]), {first.id: count})
            self.assertEqual(Queue().lease(2), [second, first] if count == 1 else [first])
            held = Queue().get(id=first.id)
        attempt = Attempt.objects.first()
        self.assertEqual((attempt.number, attempt.error_class), (1, settle.INTERRUPTED))
        self.assertIn("the worker exited", attempt.message)

    def test_only_interruptions_since_the_last_checkpoint_are_counted(self):
        job = leased()
        self.apply(settle.interrupted(job, Failure.of(Interrupted())))
        for failure in (Failure.of(Interrupted()), Failure.of(ValueError())):
            held = Queue().lease_one()
            Step.objects.get_or_create(job=job, name="first", defaults={"fence": held.fence})
            self.apply(settle.nacked(held, failure, 0))
        other = leased(Queue("other"))
        self.apply(settle.interrupted(other, Failure.of(Interrupted())))
        Step.objects.create(job=Queue().enqueue({}), name="of another job", fence=99)
        self.assertEqual(settle.interruptions("default", [job]), {job.id: 1})

    def test_follow_up_of_an_ack_is_in_its_transaction(self):
        held = leased()
        outcome = settle.acked(held)
        outcome.follow_up = mock.Mock(side_effect=[ValueError, None])
        self.assertRaises(ValueError, settle.apply, "default", [outcome])
        self.assertRow(held, state="leased")
        self.apply(outcome)
        self.assertEqual(outcome.follow_up.call_count, 2)

    def test_outcome_with_a_follow_up_is_not_sent_as_a_prepared_statement(self):
        """The follow-up could swallow a pooler's refusal, and the outcome would be lost."""
        outcome = settle.acked(leased())
        outcome.follow_up = mock.Mock()
        with mock.patch.object(settle.sql, "repeatable", wraps=settle.sql.repeatable) as repeatable:
            self.apply(outcome)
        repeatable.assert_not_called()

    def test_job_without_gates_leaves_no_ticket(self):
        self.apply(settle.released(leased()))
        self.assertFalse(Ticket.objects.exists())

    def test_snooze_gives_the_attempt_back_and_counts(self):
        held = leased()
        self.apply(settle.snoozed(held, 600))
        stored = self.assertRow(held, state="ready", attempts=0, snoozes=1, fence=2)
        self.assertGreater((stored.available_at - held.leased_at).total_seconds(), 590)
        self.assertFalse(Attempt.objects.exists())

    def test_snooze_ends_at_once_if_its_message_has_arrived_meanwhile(self):
        woken, waiting = leased(), leased()
        for job in (woken, waiting):
            send(job, "go")
        snoozes = [settle.snoozed(woken, HOUR, "go"), settle.snoozed(waiting, HOUR, "other")]
        settle.apply("default", snoozes)
        self.assertEqual(Queue().lease(2), [woken])

    def test_counts_stop_at_their_bounds(self):
        held = leased()
        alter(held, attempts=0, snoozes=2_000_000_000, lease_losses=32_767)
        self.apply(settle.snoozed(held, 1))
        self.assertRow(held, attempts=0, snoozes=2_000_000_000, lease_losses=32_767)

    def test_extend_moves_the_deadline_and_refuses_bad_values(self):
        held = leased()
        again = Queue().extend(held, timedelta(hours=2))
        self.assertRow(held, state="leased", fence=held.fence)
        self.assertGreater((again.lease_expires_at - held.leased_at).total_seconds(), 7190)
        for seconds in (-1, float("nan"), 10**12, "5"):
            with self.subTest(seconds=seconds), self.assertRaises(QueueError):
                Queue().extend(held, seconds)

    def test_progress_is_stored_and_bad_values_refused(self):
        held = leased()
        Queue().progress(held, 0.5, "x" * 10_000 + "\x00\ud800")
        stored = self.assertRow(held, state="leased", progress=0.5, fence=held.fence)
        self.assertLessEqual(len(stored.progress_note), 200)
        for fraction, stored in ((-0.1, 0), (1.001, 1), (Decimal("0.25"), 0.25)):
            Queue().progress(held, fraction)
            self.assertEqual(Queue().get(held).progress, stored)
        for fraction in (float("nan"), Decimal("nan"), "1", None, True):
            with self.subTest(fraction=fraction), self.assertRaises(QueueError):
                Queue().progress(held, fraction)

    def test_mixed_batch_locks_its_rows_in_order_first(self):
        """In the order of the ids, or two of them could deadlock."""
        if not connection.features.has_select_for_update:
            self.skipTest("one writer at a time")
        first, second = leased(), leased()
        with CaptureQueriesContext(
            connection,
        ) as captured:
            # Made in the order of their names, and so the second row first.
            settle.apply("default", [settle.released(first), settle.acked(second)])
        statements = [query["sql"] for query in captured if "nobroker_job" in query["sql"]]
        # By the first and only column, or by its name.
        self.assertRegex(
            statements[0], r"(?s)^SELECT \S*id\W.* ORDER BY (1|\S*id\W?)( ASC)? FOR UPDATE$"
        )
        self.assertRegex(statements[0], rf"[({{]{first.id}, ?{second.id}[)}}]")
        self.assertFalse([sql for sql in statements[1:] if sql.endswith("FOR UPDATE")])

    def test_job_of_another_queue_is_refused(self):
        held = leased()
        other = Queue("other")
        for call in (
            other.ack,
            other.nack,
            lambda job: other.nack(job, delay=0),
            lambda job: other.extend(job, 5),
            lambda job: other.progress(job, 0.5),
        ):
            with self.assertRaisesMessage(QueueError, "does not belong to queue other"):
                call(held)
