"""Who gets a place in a `SessionPool`, without a database."""

import threading
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.worker.connections.idle import IdleSession
from django_nobroker.worker.connections.shared import sharing
from django_nobroker.worker.connections.shared.sharing import SessionPool, place_limit
from tests.support.shortage import HOUR


class Borrower:
    has_place = False
    job = None
    asked_at = float("inf")

    def __init__(self, limit, *, is_urgent, is_saving):
        self.limit = limit
        self.is_saving = is_saving
        self.wakeup = threading.Event()
        self.is_urgent = lambda: is_urgent
        self.max_wait = lambda: HOUR


class PoolTests(SimpleTestCase):
    def setUp(self):
        self.pool = SessionPool("default", 2)
        self.holders = [self.ask(), self.ask()]

    def ask(self, limit=2, *, is_saving=False):
        borrower = Borrower(limit, is_urgent=limit > 2, is_saving=is_saving)
        self.assertEqual(self.pool.request(borrower), borrower.has_place)
        return borrower

    def add_extra_places(self):
        borrower = self.ask(3)
        with mock.patch.object(sharing, "EXCEED_AFTER", 0.0):
            self.pool.add_extra_places_if_stuck()
        self.pool.leave(borrower)

    def assert_places(self, borrowers, expected):
        self.assertEqual([borrower.has_place for borrower in borrowers], expected)

    def test_place_goes_to_the_first_in_line(self):
        line = [self.ask(), self.ask()]
        self.assert_places([*self.holders, *line], [True, True, False, False])
        self.pool.leave(self.holders[0])
        self.assert_places([*self.holders, *line], [False, True, True, False])
        self.assertTrue(line[0].wakeup.is_set())

    def test_saves_wait_in_order_behind_the_urgent_and_before_the_rest(self):
        other, urgent = self.ask(), self.ask(3)
        saves = [self.ask(is_saving=True), self.ask(is_saving=True)]
        self.assertEqual(list(self.pool._line), [urgent, *saves, other])

    def test_borrower_that_gives_up_gets_no_place(self):
        line = [self.ask(), self.ask()]
        self.pool.leave(line[0])
        self.assert_places(line, [False, False])
        self.pool.leave(self.holders[0])
        self.assert_places(line, [False, True])

    def test_limit_is_exceeded_only_after_a_wait_in_vain(self):
        line = [self.ask(), self.ask(4), self.ask(4)]
        with mock.patch.object(sharing, "EXCEED_AFTER", HOUR):
            self.pool.add_extra_places_if_stuck()
        self.assert_places(line, [False, False, False])
        with mock.patch.object(sharing, "EXCEED_AFTER", 0.0):
            self.pool.add_extra_places_if_stuck()
        self.assert_places(line, [False, True, True])

    def test_higher_limit_passes_the_line(self):
        self.add_extra_places()
        self.assert_places([self.ask(), self.ask(3), self.ask(3)], [False, True, False])

    def test_extra_place_does_not_go_to_an_ordinary_borrower(self):
        self.add_extra_places()
        extra, ordinary = self.ask(3), self.ask()
        self.pool.leave(extra)
        self.assertFalse(ordinary.has_place)

    def test_highest_place_goes_past_urgent_borrowers_with_lower_limits(self):
        self.add_extra_places()
        self.ask(3)
        highest = self.ask(4)
        line = [self.ask(), self.ask(4), self.ask(3)]
        self.pool.leave(highest)
        self.assert_places(line, [False, True, False])

    def test_stall_admits_one(self):
        line = [self.ask(), self.ask()]
        line[0].max_wait = lambda: 0.0
        self.pool.check()
        self.pool.check()
        self.assert_places(line, [True, False])

    def test_extra_places_do_not_hide_a_stall(self):
        self.add_extra_places()
        waiting = self.ask()
        with mock.patch.object(sharing, "monotonic", return_value=sharing.monotonic() + 2 * HOUR):
            self.pool.leave(self.ask(4))
            self.pool.check()
        self.assertTrue(waiting.has_place)

    def test_session_that_is_returned_after_the_stop_is_closed(self):
        idle = IdleSession(mock.Mock(), {}, 0.0)
        self.pool.close()
        self.pool.leave(self.holders[0], idle)
        idle.session.driver.close.assert_called_once()


class LimitTests(SimpleTestCase):
    def limits(self, size, databases):
        with mock.patch.object(sharing, "connections", mock.Mock(settings=range(databases))):
            limits = [place_limit(size, other_sessions=held) for held in range(max(2, databases))]
            return [*limits, place_limit(size, is_for_log=True)]

    def test_limit_rises_with_what_a_thread_holds(self):
        self.assertEqual(self.limits(10, databases=1), [10, 19, 20])
        self.assertEqual(self.limits(10, databases=2), [10, 19, 20])
        self.assertEqual(self.limits(10, databases=3), [10, 18, 19, 20])

    def test_small_pool_has_a_place_for_each_database(self):
        self.assertEqual(self.limits(1, databases=3), [1, 2, 3, 4])
