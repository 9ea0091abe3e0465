"""Limits, rates and order."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db import transaction
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, LeaseLost, Limit, Queue, Rate, transitions
from django_nobroker.db.clock import Now
from django_nobroker.models import Ticket
from django_nobroker.models.tickets import TURN_PREFIX
from django_nobroker.transitions.gates import reservations
from django_nobroker.transitions.gates.admission import run_round
from tests.support.preparing import also_prepared
from tests.support.rows import alter, bring_forward, expire

from .base import HOUR, GatesMixin, admit, elapse, rows


@also_prepared
class LimitTests(GatesMixin, TestCase):
    def test_a_finished_job_frees_its_slot(self):
        self.queue.enqueue_many(range(4), limit=Limit(2))
        first, second = self.lease(0, 1)
        self.lease()
        self.assertEqual((Job.objects.blocked().count(), Job.objects.delayed().count()), (2, 0))
        self.queue.ack(second)
        self.finish(2)
        self.finish(3)
        self.queue.ack(first)
        admit()
        self.assertFalse(Ticket.objects.exists())

    def test_pausing_a_queue_leaves_no_timer_at_the_turns_of_its_jobs(self):
        limits = [Limit(1, key="a"), Limit(1, key="b")]
        Queue("other").enqueue("running", limit=limits[0])
        Queue("other").lease()
        self.queue.enqueue_many(range(3), limit=limits)
        admit()
        # Once a job has been admitted and blocked again, its turn's ticket has no queue.
        turns = Ticket.objects.filter(gate__startswith=TURN_PREFIX)
        Ticket.objects.filter(pk=turns.filter(state="waiting").last().pk).update(queue="")
        self.queue.pause()
        self.assertFalse(turns.filter(job=None).exists())

    @tag("lengthy")
    def test_jobs_with_several_limits_keep_their_order_across_pauses(self):
        limits = [Limit(1, key="a"), Limit(1, key="b")]
        self.queue.enqueue_many(range(8), limit=limits)
        for number in (8, 9, 10):
            self.queue.enqueue(number, limit=limits)
        for number in range(11):
            [job] = self.lease(number)
            self.queue.pause()
            self.queue.ack(job)
            admit()
            self.queue.resume()

    def test_rounds_end_after_a_timer_of_an_unknown_kind(self):
        self.queue.enqueue(1, limit=Limit(1))
        Ticket.objects.create(gate=f"{TURN_PREFIX}a", kind="turn", state="idle", check_at=Now())
        run_round("default")
        self.assertFalse(Ticket.objects.filter(job=None).exists())

    def test_keys_are_independent_and_span_queues(self):
        limit = Limit(1, key="shop:{shop}")
        Queue("other").enqueue({"shop": "a"}, limit=limit)
        self.queue.enqueue_many([{"shop": name} for name in ("a", "A", "a ", "A")], limit=limit)
        self.lease({"shop": "A"}, {"shop": "a "})

    def test_delayed_jobs_and_retries_hold_no_slot(self):
        later = datetime.now(UTC) + timedelta(hours=2)
        self.queue.enqueue("later", run_after=later, limit=Limit(1))
        self.queue.enqueue_many("ab", limit=Limit(1))
        self.fail_once("a", delay=HOUR)
        self.finish("b")
        self.lease()
        elapse(HOUR + 60)
        self.finish("a")
        self.lease()
        elapse(HOUR)
        self.finish("later")

    def test_delayed_selects_a_limited_job_in_backoff(self):
        retrying, _ = self.queue.enqueue_many("ab", limit=Limit(1))
        self.fail_once("a", delay=HOUR)
        admit()
        self.assertEqual([*Job.objects.delayed()], [retrying])

    def test_job_delayed_by_millennia_stays_blocked(self):
        self.queue.enqueue(1, run_after=datetime(9999, 1, 1, tzinfo=UTC), limit=Limit(1))
        self.queue.enqueue(2, delay=timedelta(days=2_000_000), limit=Limit(1))
        self.lease()

    def test_requeue_and_run_now_wait_for_a_slot(self):
        self.queue.enqueue("a", limit=Limit(1), max_attempts=1)
        self.queue.enqueue("b", limit=Limit(1))
        delayed = self.queue.enqueue("c", limit=Limit(1), delay=HOUR)
        self.fail_once("a")
        [running] = self.lease("b")
        self.queue.requeue_dead()
        transitions.edit(rows(delayed), run_now=True)
        self.assertFalse(Job.objects.due().exists())
        self.queue.ack(running)
        self.finish("a")
        self.finish("c")

    def test_a_revoked_lease_keeps_its_slot_until_its_deadline(self):
        for revoke in (transitions.cancel, transitions.delete):
            with self.subTest(revoke.__name__):
                self.queue.enqueue_many("ab", limit=Limit(1))
                revoke(rows(*self.lease("a")))
                self.lease()
                elapse(31)
                self.lease()
                elapse(16)
                self.finish("b")

    def test_a_revoked_lease_keeps_its_slot_if_its_holder_renews_it_after_each_outage(self):
        self.queue.enqueue_many("ab", limit=Limit(1))
        [running] = self.lease("a")
        transitions.cancel(rows(running))
        for _ in range(2):
            elapse(HOUR)
            self.lease()
            reservations.renew("default", [running], 30)
            elapse(20)
            self.lease()
        reservations.end("default", [running])
        self.finish("b")

    def test_a_round_keeps_a_reservation_that_was_renewed_since_it_was_read(self):
        self.queue.enqueue_many("ab", limit=Limit(1))
        [running] = self.lease("a")
        transitions.cancel(rows(running))
        elapse(HOUR)
        self.lease()
        elapse(HOUR)
        real = reservations.expire

        def renew_first(*args):
            reservations.renew("default", [running], 30)
            return real(*args)

        with mock.patch.object(reservations, "expire", renew_first):
            self.lease()

    def test_a_revoked_lease_frees_its_slot_when_its_holder_reports_back(self):
        self.queue.enqueue_many("ab", limit=Limit(1))
        [running] = self.lease("a")
        transitions.cancel(rows(running))
        self.assertRaises(LeaseLost, self.queue.ack, running)
        transaction.set_rollback(False)
        self.finish("b")

    def test_a_killed_worker_leaves_no_slot_taken(self):
        self.queue.enqueue_many("ab", limit=Limit(1), max_attempts=1)
        expire(*self.lease("a"))
        list(transitions.recover("default", report=lambda outcomes: None))
        self.finish("b")

    def test_newest_job_raises_the_limit(self):
        self.queue.enqueue(0, limit=Limit(1))
        self.lease(0)
        self.queue.enqueue_many([1, 2, 3], limit=Limit(3))
        self.lease(1, 2)

    @tag("lengthy")
    @mock.patch("django_nobroker.transitions.gates.admission.ROUND_SIZE", 4)
    def test_slots_and_keys_beyond_one_round_are_admitted(self):
        self.queue.enqueue_many([*range(6)] * 10, limit=Limit(8, key="{payload}"))
        admit()
        # Each key stops a page ahead of the claims.
        self.lease(*[*range(6)] * 4)
        self.lease(*[*range(6)] * 4)
        self.lease()

    def test_a_blocked_job_expires(self):
        jobs = self.queue.enqueue_many("abc", limit=Limit(1), expires=HOUR)
        self.lease("a")
        elapse(HOUR)
        self.assert_states(jobs, "leased", "cancelled", "cancelled")
        self.assertIn("JobExpired", rows(jobs[2]).get().error_class)

    def test_a_repeated_job_id_adds_no_ticket(self):
        jobs = [self.queue.enqueue(1, job_id="a", limit=Limit(1)) for _ in range(2)]
        self.assertEqual([job.created for job in jobs], [True, False])
        self.assertEqual(Ticket.objects.count(), 1)

    @override_settings(
        NOBROKER={"QUEUES": {"default": {"GATES": {"limit": Limit(1)}, "OWN_GATES": "replace"}}}
    )
    def test_queue_gates_apply_unless_the_job_overrides_them(self):
        self.queue.enqueue("a")
        self.queue.enqueue("b", rate=Rate(5))
        self.queue.enqueue("c", limit=Limit(1, key="other"))
        self.lease("a", "c")

    def test_the_sweep_finds_unreported_changes(self):
        jobs = self.queue.enqueue_many("abc", limit=Limit(1))
        self.lease("a")
        alter(jobs[0], state="done", finished_at=Now(), lease_expires_at=None)
        bring_forward(jobs[2])
        self.assert_states(jobs, "done", "ready", "blocked")


@also_prepared
class RateTests(GatesMixin, TestCase):
    def test_rate_uses_a_sliding_window(self):
        rate = Rate(2, per=timedelta(hours=1))
        self.queue.enqueue(0, rate=rate)
        self.finish(0)
        elapse(HOUR / 2)
        self.queue.enqueue_many([1, 2, 3], rate=rate)
        for payload in (1, 2, 3):
            self.finish(payload)
            self.lease()
            elapse(HOUR / 2 + 1)

    def test_no_burst_after_a_backlog(self):
        self.queue.enqueue_many(range(6), rate=Rate(2, per=HOUR))
        admit()
        elapse(5 * HOUR)
        self.finish(0, 1)
        self.lease()

    def test_retries_count_towards_the_rate(self):
        self.queue.enqueue("a", rate=Rate(2, per=HOUR))
        self.fail_once("a")
        self.assertTrue(self.fail_once("a").is_blocked)
        self.lease()
        elapse(HOUR)
        self.finish("a")

    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_deleted_jobs_count_towards_the_rate(self):
        self.queue.enqueue_many("ab", rate=Rate(1, per=HOUR))
        self.finish("a")
        self.lease()


@also_prepared
class OrderTests(GatesMixin, TestCase):
    def test_priority_and_retries_do_not_reorder(self):
        self.queue.enqueue("a", ordered="key")
        self.queue.enqueue("b", ordered="key", priority=100)
        self.fail_once("a", delay=HOUR)
        self.lease()
        elapse(HOUR)
        self.finish("a")
        self.finish("b")

    def test_a_dead_job_blocks_its_key_until_it_is_retried_or_discarded(self):
        self.queue.enqueue_many("ab", ordered="key", max_attempts=1)
        self.fail_once("a")
        self.lease()
        self.queue.requeue_dead()
        dead = self.fail_once("a")
        self.lease()
        transitions.delete(rows(dead))
        admit()
        self.finish("b")

    def test_ordered_keys_can_share_a_limit(self):
        self.queue.enqueue_many(["a1", "a2", "b1", "c1"], ordered="{payload[0]}", limit=Limit(2))
        self.finish("a1", "b1")
        self.finish("a2", "c1")


@also_prepared
class HeadOfLineTests(GatesMixin, TestCase):
    def test_retrying_job_keeps_its_key_when_an_earlier_one_returns(self):
        first, _ = self.queue.enqueue_many("ab", ordered="line")
        rows(first).cancel()
        self.fail_once("b", delay=HOUR)
        rows(first).retry()
        self.lease()
        elapse(HOUR)
        self.finish("b")
        self.finish("a")
