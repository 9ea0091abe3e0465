"""Which job gets a slot: priority, arrival, lists of keys, and jobs that cannot run."""

from unittest import mock

from django.db import connection
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Queue, Rate, transitions
from django_nobroker.events.counters import waited
from django_nobroker.models import QueueControl, Ticket, WorkerProcess
from django_nobroker.transitions.gates import attendance
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.transitions.gates.changes import Changes
from django_nobroker.transitions.gates.gatekeeper import Gatekeeper
from django_nobroker.values.queue_filter import QueueFilter

from .base import HOUR, GatesMixin, admit, elapse, rows

SHOP = Limit(2, key="shop:{payload[0]}")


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


class OrderTests(DrainMixin, TestCase):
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

        def tell(count):
            admit()
            self.assertLessEqual({job.payload for job in Job.objects.due()}, {"a"})

        with mock.patch("django_nobroker.transitions.operate.BATCH", 2):
            self.assertEqual(transitions.delete(self.queue.jobs, tell=tell), 5)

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
            mock.patch("django_nobroker.transitions.gates.gatekeeper.monotonic", return_value=1.0),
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


class ListTests(DrainMixin, TestCase):
    def test_every_key_of_a_list_applies(self):
        limits = [SHOP, Limit(3, key="erp")]
        self.queue.enqueue_many(["a1", "a2", "a3", "b1", "b2"], limit=limits)
        self.lease("a1", "a2", "b1")

    def test_waiting_job_holds_no_slot(self):
        erp, shop = Limit(1, key="erp"), Limit(1, key="shop")
        for full, free in ((erp, shop), (shop, erp)):
            with self.subTest(full=full.key):
                self.queue.enqueue("holder", limit=full)
                self.queue.enqueue_many(["both"] * 30, limit=[erp, shop])
                self.queue.enqueue("other", limit=free)
                self.lease("holder", "other")
                self.queue.purge()
                elapse(HOUR)

    def test_opposite_lists_do_not_deadlock(self):
        a, b = Limit(1, key="a"), Limit(1, key="b")
        for _ in range(3):
            for limits in ([a], [b], [a, b], [b, a]):
                self.queue.enqueue("job", limit=limits)
        self.assertEqual(len(self.drain(12)), 12)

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


class PausedQueueTests(GatesMixin, TestCase):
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

    def test_pause_and_resume_by_another_program_are_noticed(self):
        QueueControl.objects.create(queue="news")
        admit()
        self.assertFalse(Job.objects.due().exists())
        QueueControl.objects.all().delete()
        Gatekeeper("default").catch_up(HOUR)
        self.assertEqual(Job.objects.due().count(), 2)

    def test_unserved_queue_gives_up_shared_slots_until_its_next_lease(self):
        elapse(60)
        attendance.set_aside_unserved("default")
        admit()
        self.assertEqual(Job.objects.due().count(), 2, "Nobody else needs the slots.")
        self.queue.enqueue("reset", rate=self.rate)
        with self.assertLogs("django_nobroker", "WARNING"):
            attendance.set_aside_unserved("default")
        self.finish("reset")
        self.assertEqual([job.payload for job in Queue("news").lease(9)], [0])

    def test_queue_that_a_worker_serves_by_a_pattern_keeps_its_slots(self):
        elapse(60)
        self.queue.enqueue("reset", rate=self.rate)
        admit()
        WorkerProcess.objects.create(identity="w", queues="ne*")
        attendance.set_aside_unserved("default")
        self.assertEqual(attendance.stopped_queues("default"), set())
        WorkerProcess.objects.update(queues="*, !ne*")
        with self.assertLogs("django_nobroker", "WARNING"):
            attendance.set_aside_unserved("default")
        self.assertEqual(attendance.stopped_queues("default"), {"news"})
        # A release without patterns sets it aside in the first case too. Its worker undoes that.
        attendance.attend("default", QueueFilter(("ne*",)).serves)
        self.assertEqual(attendance.stopped_queues("default"), set())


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


class UpgradeTests(DrainMixin, TestCase):
    def test_jobs_blocked_by_the_previous_release_run_fairly(self):
        self.queue.enqueue_many(["a"] * 8 + ["b"], limit=SHOP, rate=Rate(1, per=60))
        Ticket.objects.filter(gate__startswith="turn:").delete()
        Ticket.objects.filter(kind="limit").update(state="waiting")
        first = Job.objects.order_by("pk").values_list("pk", flat=True)
        for pk in (*first[:2], first[8]):
            Ticket.objects.filter(job=pk, kind="limit").update(state="holding")
            Ticket.objects.filter(job=pk, kind="rate").update(state="waiting")
        self.assertIn("b", self.drain(9)[:4])

    def test_turn_of_a_retry_comes_first_for_the_previous_release(self):
        self.queue.enqueue("a", limit=SHOP, rate=Rate(1, per=HOUR))
        self.fail_once("a")
        admit()
        tickets = Ticket.objects.filter(job__isnull=False).order_by("pk")
        self.assertEqual([one.gate.partition(":")[0] for one in tickets], ["turn", "limit", "rate"])

    def test_sweep_admits_waiters_that_no_event_reported(self):
        self.queue.enqueue("a", limit=Limit(1))
        Ticket.objects.update(check_at=None)
        Gatekeeper("default").step()
        self.assertEqual(Job.objects.due().count(), 1)


class CostTests(GatesMixin, TestCase):
    def test_round_sends_as_many_statements_for_many_lists_as_for_one(self):
        run_round("default")
        counts = []
        for shops in (["a", "b"], [chr(code) for code in range(200, 230)]):
            limits = [SHOP, Limit(100, key=shops[0])]
            self.queue.enqueue_many(shops * 2, limit=limits)
            with CaptureQueriesContext(connection) as queries:
                run_round("default")
            counts.append(len(queries))
        self.assertEqual(Job.objects.due().count(), 64)
        self.assertEqual(counts[0], counts[1])
