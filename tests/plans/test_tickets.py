"""Queries that ask about the job of each ticket must not read the backlog for each one."""

from contextlib import contextmanager
from unittest import skipUnless

from django.db import connection
from django.test import TransactionTestCase

from django_nobroker import Limit, Queue
from django_nobroker.db.clock import Now
from django_nobroker.models import Job, State, Ticket
from django_nobroker.reports import gates
from django_nobroker.transitions.gates.admission import run_round
from tests.support.statements import Fast

from .reading import PRIMARY, explained
from .sent import ALIAS
from .tables import analyze, make_anew

SLOTS = 100
LIMIT = Limit(SLOTS, key="api")
GATE = "limit:api"


@skipUnless(connection.vendor == "postgresql", "for PostgreSQL")
class SuddenBacklogTests(Fast, TransactionTestCase):
    """The statistics are from a time when every job was done."""

    def setUp(self):
        super().setUp()
        make_anew()
        self.addCleanup(make_anew)
        Job.objects.bulk_create(
            Job(queue="mail", state=State.DONE, finished_at=Now()) for _ in range(2000)
        )
        analyze()
        for queue in ("unserved", "mail"):
            Queue(queue).enqueue_many(range(SLOTS), limit=LIMIT)
            run_round(ALIAS)

    @contextmanager
    def assert_jobs_are_found_by_id(self):
        with explained() as plans:
            yield
        plans = [plan for plan in plans if '"nobroker_ticket"."job")' in plan.statement]
        accesses = {(access.kind, access.index) for plan in plans for access in plan.accesses}
        self.assertEqual(accesses, {("search", PRIMARY)}, "\n".join(map(str, plans)))

    def test_waiters_in_the_line_of_another_key_are_found_by_id(self):
        Ticket.objects.filter(state=Ticket.State.WAITING).update(state=Ticket.State.IDLE)
        with self.assert_jobs_are_found_by_id():
            self.assertEqual(len(gates.first_waiters(ALIAS, GATE, 2 * SLOTS)), SLOTS)
