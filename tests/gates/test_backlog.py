"""A backlog at the gates delays neither another queue nor another priority, and keeps draining."""

from itertools import count, product
from unittest import mock

from django.db import connection, transaction
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Queue, Rate, Unique, sql
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Ticket
from django_nobroker.transitions.gates import admission
from django_nobroker.transitions.gates.admission import run_round
from django_nobroker.transitions.gates.contention import contested
from django_nobroker.transitions.gates.gatekeeper import Gatekeeper
from tests.support.preparing import also_prepared

from .base import HOUR, GatesMixin, admit, rows

TAGS = ["locks"]

SIZE = 10
BACKLOG = 10 * SIZE
GATES = {
    "unique": {"unique": Unique()},
    "ordered": {"ordered": "{payload}"},
    "limit": {"limit": Limit(1, key="{payload}")},
    "rate": {"rate": Rate(1, key="{payload}")},
    "several": {
        "unique": Unique(),
        "limit": Limit(1, key="{payload}"),
        "rate": Rate(1, key="{payload}"),
    },
}


@also_prepared
class BacklogTests(GatesMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(admission, "ROUND_SIZE", SIZE))
        self.numbers = count()

    def enqueue(self, number, kind="unique", queue="bulk", **options):
        payloads = [next(self.numbers) for _ in range(number)]
        return Queue(queue).enqueue_many(payloads, **GATES[kind], **options)

    def finish_without_round(self, queue):
        with mock.patch.object(Gatekeeper, "catch_up"):
            [job] = Queue(queue).lease()
        Queue(queue).ack(job)

    def assert_admitted_in_two_rounds(self, *jobs):
        run_round("default")
        run_round("default")
        self.assertEqual(list(rows(*jobs).blocked()), [])

    def check_job_amid_backlog(self, backlog_kind, kind, **place):
        with self.subTest(backlog=backlog_kind, job=kind, **place), transaction.atomic():
            self.enqueue(BACKLOG, backlog_kind)
            [job] = self.enqueue(1, kind, **place)
            self.enqueue(BACKLOG, backlog_kind)
            self.assert_admitted_in_two_rounds(job)
            self.assertGreater(Job.objects.blocked().count(), BACKLOG)
            transaction.set_rollback(True)

    def test_job_in_another_queue_is_admitted(self):
        self.check_job_amid_backlog("unique", "unique", queue="urgent")

    @tag("exhaustive", "locks")
    def test_job_in_another_queue_or_at_another_priority_is_admitted_at_any_gate(self):
        places = [{"queue": "a"}, {"queue": "bulk-2"}, {"priority": 1}, {"priority": -1}]
        for kind, place in product(GATES, places):
            self.check_job_amid_backlog(kind, kind, **place)

    def test_next_jobs_of_a_chain_an_ordered_key_and_a_limit_are_admitted(self):
        jobs = [
            Queue("chain").enqueue(2, after=Queue("chain").enqueue(1)),
            Queue("ordered").enqueue_many("ab", ordered="account")[1],
            Queue("limit").enqueue_many("ab", limit=Limit(1, key="erp"))[1],
        ]
        admit()
        self.enqueue(BACKLOG)
        for job in jobs:
            self.finish_without_round(job.queue)
        self.enqueue(BACKLOG)
        self.assert_admitted_in_two_rounds(*jobs)

    @tag("lengthy")
    def test_bulk_cancel_does_not_delay_the_next_link(self):
        child = Queue("chain").enqueue(2, after=Queue("chain").enqueue(1))
        first, second = self.enqueue(BACKLOG), self.enqueue(BACKLOG)
        admit()
        self.enqueue(BACKLOG)
        rows(*first).cancel()
        self.finish_without_round("chain")
        rows(*second).cancel()
        self.enqueue(BACKLOG)
        self.assert_admitted_in_two_rounds(child)

    @tag("lengthy")
    def test_queues_whose_timers_are_not_due_get_no_share(self):
        for number in range(2 * SIZE):
            self.enqueue(1, "limit", queue=f"a{number}", delay=HOUR)
        admit()
        self.check_job_amid_backlog("unique", "unique", queue="urgent")

    @tag("lengthy")
    def test_more_queues_take_no_more_statements(self):
        def statements(queues):
            with transaction.atomic():
                for number in range(queues):
                    self.enqueue(1, "limit", queue=f"later{number}", delay=HOUR)
                admit()
                for number in range(queues):
                    self.enqueue(4 * SIZE // queues, queue=f"due{number}")
                with CaptureQueriesContext(connection) as sent:
                    run_round("default")
                transaction.set_rollback(True)
            return len(sent)

        self.assertLessEqual(statements(SIZE), statements(1))

    def test_backlog_drains_beside_more_urgent_jobs_than_a_round_admits(self):
        backlog = self.enqueue(3 * SIZE, priority=-10)
        for _ in range(3):
            self.enqueue(4 * SIZE, queue="urgent", priority=50)
            run_round("default")
        self.assertFalse(rows(*backlog).blocked().exists())

    def test_round_admits_all_jobs_that_it_reads(self):
        self.enqueue(BACKLOG)
        run_round("default")
        self.assertGreaterEqual(Job.objects.due().count(), 2 * SIZE)
        self.assertFalse(Ticket.objects.filter(job=None).exists())

    def test_holder_of_an_ordered_key_is_not_expected_to_give_way(self):
        for queue in ("a", "b"):
            Queue(queue).enqueue(0, ordered="shared")
        admit()
        self.assertFalse(contested().exists())


@also_prepared
class GroupTests(TestCase):
    @tag("dialect")
    def test_groups_and_their_due_tickets_equal_those_of_the_orm(self):
        times = {"a": [None, -2, -1, 60], "a-": [60], "ab": [None], "b": [-3], "": [None, -1]}
        Ticket.objects.bulk_create(
            Ticket(rank=rank, kind=kind, queue=queue, check_at=delay and Ahead(delay))
            for rank, kind, queue in product((5, -5, 0), ("after", "after_ended"), times)
            for delay in times[queue]
        )
        [now] = Ticket.objects.values_list(Now(), flat=True)[:1]
        expected = {}
        for ticket in Ticket.objects.filter(check_at__lte=now).order_by("check_at", "pk"):
            expected.setdefault((ticket.rank, ticket.kind, ticket.queue), []).append([ticket.pk])
        due = sql.TicketGroups(sql.dialect(connection), connection, now)
        self.assertEqual(due.find(100), sorted(expected))
        self.assertEqual(due.find(4), sorted(expected)[:4])
        groups = due.find(100)
        for most in (1, 9):
            pages = [expected[group][:most] for group in groups]
            self.assertEqual(due.oldest(groups, ("id",), most), pages)
