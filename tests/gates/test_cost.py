"""How many statements a round takes. Unlike times, these counts are the same on every machine."""

import json
from unittest import mock, skipUnless

from django.db import connection
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Limit, Queue, sql
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Ticket
from django_nobroker.transitions import settle
from django_nobroker.transitions.gates.admission import AdmissionRound, run_round
from django_nobroker.transitions.gates.gatekeeper import WorkerGatekeeper
from django_nobroker.transitions.gates.timer import WorkerTimer
from django_nobroker.worker import admitter
from tests.plans.reading import explained
from tests.support.statements import Fast, counted, execute
from tests.support.work import Quiet, eventually, fresh, work

TAGS = ["plans"]


@tag("exhaustive", "locks")
class RoundTests(Fast, TestCase):
    queue = Queue()

    def assert_round_takes(self, most, *, count=1):
        """Finish `count` jobs; one round of few statements must admit as many successors."""
        run_round("default")
        for job in self.queue.lease(count):
            self.queue.ack(job)
        with counted() as counter:
            run_round("default")
        # SQLite takes its lock with an UPDATE.
        self.assert_at_most(most + (connection.vendor == "sqlite"), counter)
        self.assertEqual(len(self.queue.lease(2 * count)), count)

    def test_successor_with_an_ordered_key(self):
        self.queue.enqueue_many(range(3), ordered="key")
        self.assert_round_takes(11)

    def test_successors_of_fifty_keys_take_as_many_statements_as_one(self):
        self.queue.enqueue_many([*range(50)] * 2, ordered="{payload}")
        self.assert_round_takes(11, count=50)

    def test_successor_at_a_limit(self):
        self.queue.enqueue_many(range(3), limit=Limit(1))
        self.assert_round_takes(12)

    def test_dependant(self):
        self.queue.enqueue("child", after=self.queue.enqueue("parent"))
        self.assert_round_takes(12)

    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_long_results_of_deleted_jobs_share_no_statement(self):
        def note(execute, statement, params, *args):
            sizes.append(len(str(params)))
            return execute(statement, params, *args)

        parents, sizes = Queue().enqueue_many(range(3)), []
        child = Queue().enqueue("child", after=parents)
        for job in Queue().lease(3):
            text = json.dumps(str(job.payload) * 5000)
            settle.apply_one("default", settle.acked(job, text, forget=True))
        with connection.execute_wrapper(note):
            run_round("default")
        self.assertLess(max(sizes), 10_000)
        self.assertEqual([len(one.result) for one in child.dependencies()], [5000] * 3)


@tag("exhaustive", "locks")
class WorkerTests(Quiet, TransactionTestCase):
    def test_worker_does_not_read_the_keys_of_a_job_that_it_has_just_admitted(self):
        Queue().enqueue_many(range(20), limit=Limit(1))
        with (
            mock.patch.object(admitter, "WATCH_EVERY", 60.0),
            mock.patch.object(sql, "read_tickets", wraps=sql.read_tickets) as tickets,
            mock.patch.object(admitter.PausedKeys, "read") as paused,
        ):
            work(lambda job: None)
        # A job may be claimed in a later poll.
        self.assertLess(sum("kinds" in call.kwargs for call in tickets.call_args_list), 10)
        self.assertLess(paused.call_count, 20)


class SearchTests(TestCase):
    def test_worker_finds_a_ticket_from_before_its_last_search(self):
        queue, gatekeeper = Queue(), WorkerGatekeeper("default")
        queue.enqueue("first", ordered="a")
        gatekeeper.step()
        late = queue.enqueue("committed late", ordered="b")
        Ticket.objects.filter(job=late.id).update(check_at=Ahead(-60))
        eventually(lambda: gatekeeper.step() and not fresh(late).is_blocked)

    @tag("exhaustive", "locks")
    @skipUnless(connection.vendor != "postgresql", "see tests.plans.test_prepared")
    def test_search_for_waiters_does_not_sort_them(self):
        Queue().enqueue_many(range(2000), limit=Limit(1))
        run_round("default")
        timer = WorkerTimer("default")
        with explained() as plans:
            timer.check(1, must_ask=True)
        self.assertEqual([plan.sorts for plan in plans], [False])
        self.assertTrue(timer.needs_sweeps)


@skipUnless(connection.vendor == "postgresql", "only its planner has settings")
class PlannerTests(TestCase):
    def test_pause_in_a_transaction_restores_the_planner(self):
        Queue().pause()
        self.assertEqual(execute("SHOW enable_sort"), [("on",)])
        self.assertTrue(Queue().resume())


@skipUnless(connection.vendor == "postgresql", "only its rounds change the planner's settings")
class PlanTests(Fast, TransactionTestCase):
    def test_round_reads_no_more_jobs_than_it_admits(self):
        Queue("other").enqueue_many(range(5000))
        for key in "abc":
            Queue().enqueue(key, ordered=key)
        run = AdmissionRound.run

        def rows_read():
            with connection.cursor() as cursor:
                cursor.execute(
                    "SELECT pg_stat_get_xact_tuples_returned('nobroker_job_pkey'::regclass)"
                )
                return cursor.fetchone()[0]

        def counted_run(*args):
            before = rows_read()
            run(*args)
            self.assertLess(rows_read() - before, 100)

        with mock.patch.object(AdmissionRound, "run", counted_run):
            run_round("default")
        self.assertEqual(Queue().jobs.due().count(), 3)
