"""When a worker asks the database about tickets, and how far back it searches."""

from datetime import timedelta
from unittest import mock

from django.test import TestCase

from django_nobroker import Limit
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Ticket
from django_nobroker.transitions.gates import timer
from django_nobroker.transitions.gates.timer import LOOK_BACK, SEARCH_ALL_INTERVAL, WorkerTimer
from tests.gates.base import HOUR, GatesMixin, admit


class WorkerTimerTests(GatesMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.now = 1000.0
        self.enterContext(mock.patch.object(timer, "monotonic", lambda: self.now))
        # This job holds the only slot of its key.
        self.enqueue("taken")
        admit()
        self.timer = WorkerTimer("default")
        self.assertFalse(self.poll())

    def enqueue(self, key):
        return self.queue.enqueue(key, limit=Limit(1, key=key))

    def poll(self, *, after=0.0):
        self.now += after
        return self.timer.check(1, must_ask=False)

    def due_in(self, *, peers):
        """Ask the database, and return the seconds until the next check."""
        self.assertFalse(self.timer.check(peers, must_ask=True))
        return self.timer.due_at - self.now

    def test_unannounced_ticket_is_found_by_the_next_full_search(self):
        self.enqueue("free")
        with self.assertNumQueries(0):
            self.assertFalse(self.poll(after=SEARCH_ALL_INTERVAL / 2))
        self.assertTrue(self.poll(after=SEARCH_ALL_INTERVAL / 2))

    def test_worker_with_peers_checks_later_unless_it_ran_the_last_round(self):
        Ticket.objects.update(check_at=Ahead(HOUR))
        alone = self.due_in(peers=1)
        self.assertAlmostEqual(self.due_in(peers=2), alone + timer.STANDBY)
        self.timer.note_round()
        self.assertEqual(self.due_in(peers=2), alone)

    def test_job_that_its_first_round_admits_causes_no_sweeps(self):
        self.enqueue("free")
        self.assertTrue(self.poll(after=SEARCH_ALL_INTERVAL))
        self.assertFalse(self.timer.needs_sweeps)
        admit()
        self.timer.note_round()
        self.assertFalse(self.timer.needs_sweeps)

    def test_job_that_its_first_round_leaves_waiting_starts_sweeps_at_once(self):
        self.enqueue("taken")
        self.assertTrue(self.poll(after=SEARCH_ALL_INTERVAL))
        admit()
        self.timer.note_round()
        self.assertTrue(self.timer.needs_sweeps)

    def test_only_full_searches_read_far_into_the_past(self):
        self.enqueue("free")
        long_ago = Ticket.objects.latest("pk").check_at - timedelta(hours=1)
        Ticket.objects.update(check_at=long_ago)
        self.assertFalse(self.timer.check(1, must_ask=True))
        self.assertTrue(self.poll(after=SEARCH_ALL_INTERVAL))
        self.assertEqual(self.timer.since, long_ago - LOOK_BACK)
