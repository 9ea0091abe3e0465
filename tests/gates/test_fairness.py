"""Which job gets a slot: priority, arrival, lists of keys, and jobs that cannot run."""

from unittest import mock

from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue, Rate, Unique, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.events.counters import waited
from django_nobroker.models import QueueControl, Ticket, WorkerProcess
from django_nobroker.transitions import settle
from django_nobroker.transitions.gates import admission
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.transitions.gates.changes import Changes
from django_nobroker.transitions.gates.gatekeeper import Gatekeeper
from django_nobroker.transitions.moves import RELEASE, Settlement
from tests.support.preparing import also_prepared
from tests.support.work import Quiet
from tests.support.workflows import SHOP

from .base import HOUR, GatesMixin, admit, elapse, free_worker, rows


class DrainMixin(GatesMixin):
    def drain(self, count):
        """Run one job at a time, with an hour between two; return their payloads."""
        payloads = []
        for _ in range(count):
            admit()
            job = self.queue.lease_one()
            payloads.append(job.payload)
            self.queue.ack(job)
            elapse(HOUR)
        return payloads


@also_prepared
@tag("exhaustive", "locks")
class OrderTests(DrainMixin, TestCase):
    @tag("exhaustive")
    def test_urgent_job_takes_the_slot_of_a_job_that_waits_for_a_worker(self):
        for gates in (
            {"limit": Limit(1)},
            {"limit": [SHOP, Limit(1)]},
            {"rate": Rate(1, per=60)},
            {"limit": Limit(1), "rate": Rate(1, per=60)},
        ):
            with self.subTest(gates):
                self.queue.enqueue_many(["a1", "a2", "a3"], priority=-1, **gates)
                admit()
                self.queue.enqueue("plain")
                self.queue.enqueue("a urgent", priority=1, **gates)
                self.assertEqual(self.drain(5), ["a urgent", "plain", "a1", "a2", "a3"])

    def test_urgent_job_takes_no_slot_while_a_running_job_has_its_other_key(self):
        a, b = Limit(1, key="a"), Limit(1, key="b")
        self.queue.enqueue("running", limit=b)
        self.lease("running")
        self.queue.enqueue("low", limit=a)
        admit()
        self.queue.enqueue("urgent", limit=[a, b], priority=1)
        admit()
        self.lease("low")

    def test_waiter_that_passes_a_free_gate_and_stops_at_a_full_one_hides_nobody(self):
        a, b, c = (Limit(1, key=key) for key in "abc")
        self.queue.enqueue("running", limit=c)
        self.lease("running")
        Queue("news").enqueue("unclaimed", limit=a)
        admit()
        transitions.pause("default", "default")
        transitions.pause("default", "news")
        self.queue.enqueue("all", limit=[a, b, c])
        self.queue.enqueue("next", limit=a)
        admit()
        transitions.resume("default", "default")
        admit()
        self.lease("next")

    def test_edited_priority_changes_the_place_in_line(self):
        *_, last = self.queue.enqueue_many(["a1", "a2", "a3", "a4"], limit=[SHOP, Limit(1)])
        admit()
        transitions.edit(rows(last), priority=5)
        self.assertEqual(self.drain(4), ["a4", "a1", "a2", "a3"])

    def test_delayed_job_reaches_the_gate_when_it_is_due(self):
        self.queue.enqueue("delayed", limit=Limit(1), delay=60)
        self.queue.enqueue_many("abc", limit=Limit(1))
        self.assertEqual(self.drain(4), ["a", "b", "c", "delayed"])

    def test_small_customer_overtakes_a_backlog_at_a_shared_key(self):
        shared = Limit(1, key="erp")
        for gates in (
            lambda shop: {"limit": SHOP, "rate": Rate(1, per=60, key="erp")},
            lambda shop: {"limit": [shared, SHOP]},
            lambda shop: {"limit": [shared, Limit(5, key=f"shop:{shop}")]},
            lambda shop: {"limit": shared, "rate": Rate(2, per=60, key=SHOP.key)},
            lambda shop: {"limit": [Limit(1, key="{payload}"), SHOP, shared]},
        ):
            with self.subTest(gates("a")):
                self.queue.enqueue_many([f"a{n}" for n in range(20)], **gates("a"))
                self.queue.enqueue("b", **gates("b"))
                self.assertIn("b", self.drain(4))
                self.queue.purge()

    @tag("exhaustive")
    def test_small_customer_overtakes_a_backlog_whose_jobs_each_have_a_key(self):
        own, shared = Rate(5, per=60, key="user:{payload}"), Rate(1, per=60, key="erp")
        for gates in (
            {"limit": SHOP, "rate": [own, shared]},
            {"limit": [SHOP, Limit(1, key="erp")], "rate": [own, shared]},
            {"limit": [SHOP, Limit(2, key="{payload}"), Limit(1, key="erp")]},
        ):
            with self.subTest(gates):
                self.queue.enqueue_many([f"a{n}" for n in range(20)], **gates)
                self.queue.enqueue("b", **gates)
                self.assertIn("b", self.drain(5))
                admit()
                self.queue.purge()

    def test_ordered_unique_and_dependent_jobs_keep_their_place(self):
        self.queue.enqueue_many("ab", ordered="key")
        self.queue.enqueue("d", after=self.queue.enqueue("c"))
        self.queue.enqueue("plain")
        self.assertEqual(self.drain(5), [*"abcd", "plain"])

    def test_no_ordered_job_is_admitted_between_the_batches_of_a_purge(self):
        self.queue.enqueue_many("abcde", ordered="key")
        admit()

        def on_progress(count):
            admit()
            self.assertLessEqual({job.payload for job in Job.objects.due()}, {"a"})

        with mock.patch("django_nobroker.transitions.operate.CHUNK", 2):
            self.assertEqual(transitions.delete(self.queue.jobs, on_progress=on_progress), 5)

    def test_limited_jobs_take_turns_with_their_queue(self):
        self.queue.enqueue_many("abc", limit=Limit(1))
        admit()
        self.queue.enqueue("plain")
        self.assertEqual(self.drain(4), ["a", "plain", "b", "c"])

    def test_backlog_of_timers_does_not_delay_other_keys(self):
        limit = Limit(1, key="{payload}")
        with mock.patch("django_nobroker.transitions.gates.admission.ROUND_SIZE", 4):
            for options in ({"delay": 60}, {"expires": 60}):
                with self.subTest(options):
                    self.queue.enqueue_many(["big"] * 30, limit=limit, **options)
                    elapse(120)
                    small = self.queue.enqueue(f"small {[*options]}", limit=limit)
                    run_round("default")
                    self.assertFalse(rows(small).get().is_blocked)

    def test_backlog_behind_a_shared_key_is_not_read(self):
        self.queue.enqueue_many(["a"] * 300, limit=SHOP, rate=Rate(1, per=HOUR))
        with (
            mock.patch.object(Changes, "read", autospec=True, side_effect=Changes.read) as read,
            # On a slow machine, sweeps would come due.
            mock.patch("django_nobroker.transitions.gates.idle_watch.monotonic", return_value=1.0),
            mock.patch("django_nobroker.transitions.gates.sweeps.monotonic", return_value=1.0),
        ):
            self.drain(2)
        self.assertLess(len({pk for call in read.call_args_list for pk in call.args[1]}), 20)

    def test_blocked_time_counts_as_waiting_time(self):
        self.queue.enqueue_many("ab", limit=Limit(1))
        [first] = self.lease("a")
        elapse(HOUR)
        self.queue.ack(first)
        [second] = self.lease("b")
        self.queue.ack(second)
        self.assertAlmostEqual(waited(second), HOUR, delta=HOUR / 4)


@also_prepared
class ListTests(DrainMixin, TestCase):
    def test_every_key_of_a_list_applies(self):
        limits = [SHOP, Limit(3, key="erp")]
        self.queue.enqueue_many(["a1", "a2", "a3", "b1", "b2"], limit=limits)
        self.lease("a1", "a2", "b1")

    @tag("exhaustive")
    def test_waiting_job_holds_no_slot(self):
        erp, shop = Limit(1, key="erp"), Limit(1, key="shop")
        for full, free in ((erp, shop), (shop, erp)):
            with self.subTest(full=full.key):
                self.queue.enqueue("holder", limit=full)
                self.queue.enqueue_many(["both"] * 30, limit=[erp, shop])
                self.queue.enqueue("other", limit=free)
                self.lease("holder", "other")
                self.queue.purge()
                for _ in range(2):
                    elapse(HOUR)
                    admit()

    @tag("exhaustive")
    def test_opposite_lists_do_not_deadlock(self):
        a, b = Limit(1, key="a"), Limit(1, key="b")
        for _ in range(3):
            for limits in ([a], [b], [a, b], [b, a]):
                self.queue.enqueue("job", limit=limits)
        self.assertEqual(len(self.drain(12)), 12)

    @tag("lengthy")
    def test_job_with_two_busy_keys_is_not_starved(self):
        a, b = Limit(1, key="a"), Limit(1, key="b")
        self.queue.enqueue("a", limit=a)
        self.queue.enqueue("b", limit=b)
        self.queue.enqueue("both", limit=[a, b])
        for _ in range(6):
            [payload] = self.drain(1)
            if payload == "both":
                return
            self.queue.enqueue_many([payload] * 2, limit=a if payload == "a" else b)
        self.fail("The job with both keys did not run.")

    def test_false_turns_off_the_gate_of_a_queue(self):
        with self.settings(NOBROKER={"GATES": {"limit": Limit(1)}}):
            self.assertFalse(self.queue.enqueue("a", limit=False).gated)
            self.assertFalse(self.queue.enqueue("b", limit=[]).gated)


@also_prepared
@tag("exhaustive", "locks")
class OvertakenTests(Quiet, GatesMixin, TestCase):
    """The keys of the job "both" are never free at the same moment."""

    A, B, DAILY = Limit(1, key="a"), Limit(1, key="b"), Rate(1, per=24 * HOUR, key="daily")

    def overtake(self, **gates):
        """Have "both" lose the limit, then the rate, and wait for the rate again."""
        self.queue.enqueue("rated", rate=self.DAILY)
        self.finish("rated")
        self.queue.enqueue("both", rate=self.DAILY, **gates)
        self.queue.enqueue_many(["rated"] * 4, rate=self.DAILY)
        self.queue.enqueue("limited", limit=self.A)
        [running] = self.lease("limited")
        elapse(25 * HOUR)
        self.finish("rated")
        self.queue.ack(running)
        admit()

    def test_limit_is_not_kept_for_a_rate_and_the_job_does_not_starve(self):
        for limits in ([self.A], [self.A, self.B], [self.B, self.A]):
            with self.subTest(limits):
                self.overtake(limit=limits)
                self.queue.enqueue_many(["limited"] * 2, limit=self.A)
                [running] = self.lease("limited")
                elapse(25 * HOUR)
                self.lease()
                self.queue.ack(running)
                self.finish("both")
                self.queue.purge()
                elapse(25 * HOUR)

    def test_slot_is_not_kept_behind_more_urgent_jobs(self):
        self.overtake(limit=self.A)
        self.queue.enqueue_many(["urgent"] * 9, limit=self.A, priority=1)
        self.lease("urgent")
        elapse(25 * HOUR)
        admit()
        elapse(2)
        self.lease("rated")

    def test_slot_is_not_kept_beyond_a_smaller_count(self):
        limits = {"a": Limit(2, key="a"), "b": Limit(3, key="b")}
        running = {}
        for key, limit in limits.items():
            self.queue.enqueue_many(key * limit.count, limit=limit)
            running[key] = self.lease(*key * limit.count)
        both = self.queue.enqueue("both", limit=list(limits.values()))
        for key, limit in limits.items():
            admit()
            self.queue.enqueue(key, limit=limit)
            self.queue.ack(running[key].pop())
            running[key] += self.lease(key)
        self.queue.ack(running["a"].pop())
        admit()
        self.assertEqual(Ticket.objects.get(job=both.id, gate="limit:a").state, "holding")
        transitions.resize_key("default", "a", 1)
        self.queue.ack(running["b"].pop())
        self.lease()
        self.queue.ack(running["a"].pop())
        self.finish("both")

    def test_slot_is_kept_while_a_suspended_loop_overbooks_the_rate(self):
        rate = Rate(2, per=HOUR, key="hourly")
        self.queue.enqueue_many("rr", rate=rate)
        self.finish("r", "r")
        self.queue.enqueue("a", limit=self.A)
        [running] = self.lease("a")
        self.queue.enqueue("both", limit=self.A, rate=rate)
        for rated in ("rr", ""):
            self.queue.enqueue("a", limit=self.A)
            self.queue.ack(running)
            [running] = self.lease("a")
            elapse(2 * HOUR)
            self.queue.enqueue_many(rated, rate=rate)
            self.finish(*rated)
        self.queue.enqueue("loop", rate=rate)
        [loop] = self.lease("loop")
        admit()
        settle.apply("default", [Settlement(loop, RELEASE, values={"has_started": True})])
        admit()
        self.finish("loop")
        self.queue.ack(running)
        self.finish("both")

    def test_job_that_is_blocked_at_a_limit_or_rate_keeps_its_unique_key(self):
        for gates in ({"limit": self.A}, {"rate": self.DAILY}):
            with self.subTest(gates):
                self.queue.enqueue("running", **gates)
                [running] = self.lease("running")
                self.queue.enqueue("both", unique=Unique("7"), **gates)
                Queue("other").enqueue("free", unique=Unique("7"))
                self.assertEqual(free_worker("other"), [])
                self.queue.ack(running)
                elapse(25 * HOUR)
                self.finish("both")
                self.assertEqual(free_worker("other"), ["free"])

    def test_job_whose_unique_key_0_5_has_lent_gets_it_back_and_keeps_its_place(self):
        self.queue.enqueue("running", limit=self.A)
        [running] = self.lease("running")
        both = self.queue.enqueue("both", limit=self.A, unique=Unique("7"))
        admit()
        self.queue.enqueue("later", limit=self.A)
        Ticket.objects.filter(job=both.id, kind="unique").update(state="waiting")
        Ticket.objects.filter(job=both.id, kind="limit").update(state="idle", mode="overtaken")
        Queue("other").enqueue("free", unique=Unique("7"), priority=1)
        self.assertEqual(free_worker("other"), ["free"])
        admit()
        self.queue.ack(running)
        self.finish("both")
        self.finish("later")


@also_prepared
@tag("exhaustive", "locks")
class PausedQueueTests(Quiet, GatesMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.rate = Rate(2, per=HOUR, key="mail")
        Queue("news").enqueue_many(range(20), rate=self.rate, priority=5)
        admit()

    def test_paused_queue_gives_up_its_slots(self):
        transitions.pause("default", "news")
        self.queue.enqueue("reset", rate=self.rate)
        self.finish("reset")
        transitions.resume("default", "news")
        self.assertEqual([job.payload for job in Queue("news").lease(9)], [0])

    def test_pause_by_another_program_is_noticed(self):
        self.queue.enqueue("reset", rate=self.rate)
        admit()
        QueueControl.objects.create(queue="news")
        self.assertEqual(free_worker("default"), ["reset"])

    def test_jobs_that_0_4_has_parked_return_when_their_queue_does(self):
        transitions.pause("default", "news")
        self.queue.enqueue_many("ab", rate=self.rate)
        self.finish("a", "b")
        Ticket.objects.filter(state="waiting").update(state="idle", queue="")
        Ticket.objects.bulk_create(
            Ticket(job=job.id, gate="queue:news", kind="limit", state="waiting")
            for job in Job.objects.blocked()
        )
        transitions.resume("default", "news")
        elapse(HOUR + 2)
        admit()
        self.assertEqual([job.payload for job in Queue("news").lease(9)], [0, 1])
        self.assertFalse(Ticket.objects.filter(gate="queue:news").exists())


@also_prepared
@tag("exhaustive", "locks")
class UnclaimedTests(Quiet, GatesMixin, TestCase):
    ERP = Limit(1, key="erp")

    def test_job_keeps_its_slot_for_a_moment_and_while_no_other_queue_waits(self):
        first, _ = Queue("bulk").enqueue_many("ab", limit=self.ERP)
        admit()
        self.assertEqual(free_worker("bulk", "default", lease=False), [])
        self.assertEqual([*Job.objects.due()], [first])
        self.assertFalse(Ticket.objects.filter(gate__startswith="aside:").exists())
        rows(first).update(progress_at=Ahead(HOUR))
        self.queue.enqueue("urgent", limit=self.ERP)
        self.assertEqual(free_worker("default"), [])

    def test_free_worker_gets_the_key_behind_any_number_of_other_queues(self):
        rate = Rate(1, HOUR, key="erp")
        for gates in ({"limit": self.ERP}, {"rate": rate}, {"unique": Unique("erp")}):
            with self.subTest(gates):
                for number in range(20):
                    Queue(f"org-{number}").enqueue_many(range(3), priority=5, **gates)
                admit()
                self.queue.enqueue("urgent", **gates)
                self.assertEqual(free_worker("default"), ["urgent"])
                transitions.delete(Job.objects.all())
                elapse(2 * HOUR)

    @mock.patch.object(admission, "ROUND_SIZE", 4)
    def test_free_worker_gets_a_unique_key_behind_more_waiters_than_a_round_reads(self):
        for number in range(9):
            Queue(f"org-{number}").enqueue(number, unique=Unique("erp"))
        self.queue.enqueue("urgent", unique=Unique("erp"))
        self.assertEqual(free_worker("default"), ["urgent"])

    def test_further_jobs_do_not_wait_for_the_unclaimed_queue_again(self):
        Queue("bulk").enqueue_many(range(5), limit=self.ERP)
        admit()
        self.queue.enqueue_many("abc", limit=self.ERP)
        self.assertEqual(free_worker("default"), ["a"])
        self.finish("b")
        self.finish("c")
        self.assertEqual(Queue("bulk").lease_one().payload, 0)

    def test_job_that_has_given_way_keeps_its_place_in_its_queue(self):
        bulk = Queue("bulk")
        bulk.enqueue("before")
        bulk.enqueue("limited", limit=self.ERP)
        admit()
        elapse(1)
        bulk.enqueue("after")
        self.queue.enqueue("urgent", limit=self.ERP)
        self.assertEqual(free_worker("default"), ["urgent"])
        admit()
        self.assertEqual([job.payload for job in bulk.lease(9)], ["before", "limited", "after"])

    def test_queue_that_was_set_aside_comes_first_again(self):
        Queue("bulk").enqueue("bulk", limit=self.ERP)
        admit()
        self.queue.enqueue_many("abc", limit=self.ERP)
        self.assertEqual(free_worker("default"), ["a"])
        [running] = self.lease("b")
        elapse(31)
        self.queue.ack(running)
        self.assertEqual(Queue("bulk").lease_one().payload, "bulk")

    def test_markers_of_0_5_expire(self):
        for gate in ("aside:queue:bulk", "aside:for:default"):
            Ticket.objects.create(gate=gate, kind="after", state="idle", check_at=Ahead(HOUR))
        Queue("bulk").enqueue("bulk", limit=self.ERP)
        self.queue.enqueue_many("ab", limit=self.ERP)
        admit()
        [running] = self.lease("a")
        elapse(HOUR)
        self.queue.ack(running)
        self.assertEqual(Queue("bulk").lease_one().payload, "bulk")
        self.assertFalse(Ticket.objects.filter(gate__startswith="aside:").exists())

    def test_queue_comes_first_again_as_soon_as_it_has_a_free_worker(self):
        Queue("bulk").enqueue("bulk", limit=self.ERP)
        admit()
        self.queue.enqueue_many("abc", limit=self.ERP)
        self.assertEqual(free_worker("default"), ["a"])
        [running] = self.lease("b")
        elapse(1)
        admit("bulk")
        self.queue.ack(running)
        self.assertEqual(Queue("bulk").lease_one().payload, "bulk")

    def test_waiter_that_needs_a_running_jobs_key_does_not_hide_the_next(self):
        other = Limit(1, key="other")
        Queue("bulk").enqueue("bulk", limit=self.ERP)
        self.queue.enqueue("running", limit=other)
        self.lease("running")
        self.queue.enqueue("both", limit=[self.ERP, other])
        self.queue.enqueue("next", limit=self.ERP)
        self.assertEqual(free_worker("default"), ["next"])

    def test_queue_of_a_program_that_uses_sql_gets_the_key_too(self):
        Queue("bulk").enqueue("bulk", limit=self.ERP)
        waiter = Queue("sql").enqueue("waiter", limit=self.ERP)
        admit()
        elapse(6)
        self.assert_states([waiter], "ready")

    def test_jobs_enqueued_by_0_4_give_way_too(self):
        Queue("bulk").enqueue_many(range(3), limit=self.ERP)
        self.queue.enqueue("urgent", limit=self.ERP)
        admit()
        Ticket.objects.update(queue="")
        self.assertEqual(free_worker("default"), ["urgent"])

    @tag("dialect")
    def test_only_a_queue_without_a_worker_is_logged(self):
        WorkerProcess.objects.create(identity="w", queues="bu*")
        for name in ("bulk", "news"):
            for queue in (Queue(name), self.queue):
                queue.enqueue(name, limit=Limit(1, key=name))
        admit()
        elapse(6)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            admit()
        self.assertEqual([record.queue for record in logs.records], ["news"])


@also_prepared
class RateTests(GatesMixin, TestCase):
    def test_running_job_frees_its_slot_after_the_period(self):
        self.queue.enqueue_many("abc", rate=Rate(1, per=60))
        self.lease("a")
        self.lease()
        elapse(61)
        self.lease("b")

    def test_job_with_a_paused_key_is_not_leased_while_another_process_runs_a_round(self):
        self.queue.enqueue("paused", rate=Rate(1, per=HOUR, key="erp"))
        self.queue.enqueue("plain")
        admit()
        transitions.pause_key("default", "erp")
        with mock.patch("django_nobroker.transitions.gates.admission._lock", return_value=None):
            self.finish("plain")
        transitions.resume_key("default", "erp")
        self.assertEqual(self.lease("paused")[0].attempts, 1)

    def test_job_that_never_started_does_not_count(self):
        for remove in (transitions.cancel, transitions.delete):
            with self.subTest(remove.__name__):
                first, _ = self.queue.enqueue_many("ab", rate=Rate(1, HOUR, key=remove.__name__))
                admit()
                remove(rows(first))
                self.finish("b")

    @tag("lengthy")
    def test_newest_job_corrects_the_rate_of_a_backlog(self):
        self.queue.enqueue_many("abc", rate=Rate(1, per=HOUR))
        self.finish("a")
        self.lease()
        elapse(10)
        self.queue.enqueue("new", rate=Rate(1, per=5), priority=1)
        for payload in ("new", "b", "c"):
            self.finish(payload)
            self.lease()
            elapse(6)


@also_prepared
class UpgradeTests(DrainMixin, TestCase):
    @tag("exhaustive", "locks")
    def test_jobs_blocked_by_0_3_run_fairly(self):
        self.queue.enqueue_many(["a"] * 8 + ["b"], limit=SHOP, rate=Rate(1, per=60))
        Ticket.objects.filter(gate__startswith="turn:").delete()
        Ticket.objects.filter(kind="limit").update(state="waiting")
        first = Job.objects.order_by("pk").values_list("pk", flat=True)
        for pk in (*first[:2], first[8]):
            Ticket.objects.filter(job=pk, kind="limit").update(state="holding")
            Ticket.objects.filter(job=pk, kind="rate").update(state="waiting")
        self.assertIn("b", self.drain(9)[:4])

    def test_sweep_admits_waiters_that_no_event_reported(self):
        self.queue.enqueue("a", limit=Limit(1))
        Ticket.objects.update(check_at=None)
        Gatekeeper("default").step()
        self.assertEqual(Job.objects.due().count(), 1)
