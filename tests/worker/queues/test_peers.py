"""Many idle workers: they poll for a new job one after the other."""

from unittest import mock

from django.db import connection
from django.test import SimpleTestCase, TestCase

from django_nobroker import Queue, sql
from django_nobroker.transitions import EVERY_QUEUE, JobNotification
from django_nobroker.transitions.gates.timer import STANDBY
from django_nobroker.transitions.notifications import MIN_INTERVAL
from django_nobroker.worker.queues.peers import LONGEST_DELAY, Peers, PendingNotifications
from tests.support.work import Quiet
from tests.support.workbench import Bench


class Clock:
    """Put in the place of a monotonic clock."""

    now = 100.0

    def __call__(self):
        return self.now


class PeersTests(SimpleTestCase):
    def delays(self, count, number):
        return [Peers(count, rank).delay(number) for rank in range(count)]

    def test_one_peer_polls_at_once_and_the_rest_after_the_senders_rate_limit(self):
        for number in (0, 7, 99_999):
            with self.subTest(number):
                delays = sorted(self.delays(20, number))
                self.assertEqual(delays[:2], [0.0, MIN_INTERVAL])
                self.assertEqual(len(set(delays)), 20)

    def test_first_peer_to_poll_rotates(self):
        first = {self.delays(20, number).index(0.0) for number in range(20)}
        self.assertEqual(len(first), 20)

    def test_worker_without_peers_never_waits(self):
        self.assertEqual([Peers().delay(number) for number in range(100)], [0.0] * 100)

    def test_delay_is_bounded_for_any_number_of_peers(self):
        self.assertLess(max(self.delays(1000, 0)), 0.15)


class PendingNotificationsTests(SimpleTestCase):
    # First for the number 1, last for 2.
    PEERS = Peers(4, 1)

    def setUp(self):
        self.pending = PendingNotifications(lambda queue: queue == "mail", self.PEERS)
        self.clock = self.pending._clock = Clock()

    def test_notification_is_delayed_by_this_workers_position(self):
        self.pending.add(["mail:0 2", "mail:5 1", "mail 1", "other:0 1", f"{EVERY_QUEUE} 1"])
        self.assertEqual(self.pending.seconds_to_next(9.0), 0.0)
        self.assertEqual(self.pending.pop_due(), ["mail:5", "mail", EVERY_QUEUE])
        self.assertAlmostEqual(self.pending.seconds_to_next(9.0), self.PEERS.delay(2))
        self.assertEqual(self.pending.pop_due(), [])
        self.clock.now += self.PEERS.delay(2)
        self.assertEqual(self.pending.pop_due(), ["mail:0"])
        self.assertEqual(self.pending.seconds_to_next(9.0), 9.0)

    def test_poll_serves_other_notifications_only_after_the_senders_rate_limit(self):
        self.pending.add(["mail:0 2", "mail:0 1"])
        self.assertEqual(self.pending.pop_due(), ["mail:0"])
        self.assertAlmostEqual(self.pending.seconds_to_next(9.0), self.PEERS.delay(2))
        self.clock.now += MIN_INTERVAL
        self.pending.add(["mail:0 5"])
        self.assertEqual(self.pending.pop_due(), ["mail:0"])
        self.assertEqual(self.pending.seconds_to_next(9.0), 9.0)

    def test_only_the_notification_that_is_named_is_called_off(self):
        self.pending.add(["mail:0 2", "mail:5 2", "mail:7 2", "mail:0 2 empty", "mail:5 3 empty"])
        self.clock.now += 1.0
        self.assertEqual(self.pending.pop_due(), ["mail:5", "mail:7"])

    def test_one_worker_follows_a_request_for_a_round_and_one_stands_by(self):
        for interval, others in ((None, 9.0), (60.0, LONGEST_DELAY)):
            delays = []
            for index in range(4):
                pending = PendingNotifications(bool, Peers(4, index), interval)
                pending._clock = self.clock
                pending.add(["mail:gates 0"])
                delays.append(round(pending.seconds_to_next(9.0), 6))
            self.assertEqual(delays, [0.0, STANDBY, others, others])

    def test_malformed_notifications_are_ignored(self):
        self.pending.add(["", " ", "mail", "mail:0", "mail:0 soon", "?ab12", f"mail {'9' * 7000}"])
        self.assertEqual(self.pending.pop_due(), [])


class CallOffTests(Quiet, TestCase):
    """A worker that isn't the first in the order follows a notification."""

    def follow(self, bench=None, name="default:0"):
        """Return how many jobs it claims, and the notifications that it sends."""
        bench = bench or Bench()
        bench.peers.delayed.append(JobNotification(name, 7))
        with mock.patch.object(type(sql.dialect(connection)), "notify") as notify:
            claimed = bench.claimer.claim()
        return len(claimed), [text for call in notify.call_args_list for text in call.args[1]]

    def test_empty_lane_is_called_off(self):
        Queue().enqueue(1, delay=3600)
        self.assertEqual(self.follow(), (0, ["default:0 7 empty"]))

    def test_lane_with_a_job_is_not_called_off_although_an_earlier_scan_found_none(self):
        bench = Bench()
        bench.claimer.claim()
        Queue().enqueue(1)
        self.assertEqual(self.follow(bench), (1, []))

    def test_job_that_only_others_can_run_is_not_called_off(self):
        Queue().enqueue(1)
        self.assertEqual(self.follow(Bench(None)), (0, []))

    def test_worker_that_calls_off_a_blocked_job_runs_its_round_at_once(self):
        # During an upgrade, a sender may name the lane of a gated job.
        bench = Bench()
        Queue().enqueue(1, ordered="key")
        self.assertEqual(self.follow(bench), (0, ["default:0 7 empty"]))
        self.assertEqual(bench.claimer.pace.next_wait(), 0)
        self.assertEqual(len(bench.claimer.claim()), 1)

    def test_admission_is_called_off_only_if_no_lane_of_its_queue_is_due(self):
        Queue().enqueue(1, priority=5)
        self.assertEqual(self.follow(name="default:admitted"), (1, []))
        self.assertEqual(self.follow(name="default:admitted"), (0, ["default:admitted 7 empty"]))

    def test_paused_queue_is_not_called_off(self):
        Queue().enqueue(1)
        Queue().pause()
        self.assertEqual(self.follow(), (0, []))

    def test_busy_worker_calls_nothing_off(self):
        bench = Bench()
        Queue().enqueue(1)
        bench.claimer.claim()
        self.assertEqual(self.follow(bench), (0, []))

    def test_notification_of_a_delayed_job_is_not_called_off(self):
        self.assertEqual(self.follow(name="default"), (0, []))
