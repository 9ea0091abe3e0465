"""Many idle workers: they poll for a new job one after the other."""

from django.test import SimpleTestCase

from django_nobroker.transitions import EVERY_QUEUE
from django_nobroker.worker.claiming.peers import Peers, PendingNotifications


class Clock:
    """Put in the place of a monotonic clock."""

    now = 100.0

    def __call__(self):
        return self.now


class PeersTests(SimpleTestCase):
    def delays(self, count, number):
        return [Peers(count, rank).delay(number) for rank in range(count)]

    def test_one_peer_polls_at_once_and_the_rest_in_growing_groups(self):
        for number in (0, 7, 99_999):
            with self.subTest(number):
                delays = sorted(self.delays(20, number))
                steps = [round(delay / delays[1]) for delay in delays]
                self.assertEqual(steps, [0, 1, 2, 2, *[3] * 4, *[4] * 8, *[5] * 4])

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

    def test_notification_is_delayed_until_this_workers_turn(self):
        self.pending.add(["mail:0 2", "mail:5 1", "mail 1", "other:0 1", f"{EVERY_QUEUE} 1"])
        self.assertEqual(self.pending.seconds_to_next(9.0), 0.0)
        self.assertEqual(self.pending.pop_due(), ["mail:5", "mail", EVERY_QUEUE])
        self.assertAlmostEqual(self.pending.seconds_to_next(9.0), self.PEERS.delay(2))
        self.assertEqual(self.pending.pop_due(), [])
        self.clock.now += self.PEERS.delay(2)
        self.assertEqual(self.pending.pop_due(), ["mail:0"])
        self.assertEqual(self.pending.seconds_to_next(9.0), 9.0)

    def test_earlier_turn_of_two_notifications_wins(self):
        for numbers in (("2", "1"), ("1", "2")):
            with self.subTest(numbers):
                self.pending.add(f"mail:0 {number}" for number in numbers)
                self.assertEqual(self.pending.pop_due(), ["mail:0"])

    def test_empty_notification_from_an_older_worker_is_ignored(self):
        self.pending.add(["mail:0 2", "mail:5 2", "mail:0 empty"])
        self.clock.now += 1.0
        self.assertEqual(self.pending.pop_due(), ["mail:0", "mail:5"])

    def test_malformed_notifications_are_ignored(self):
        self.pending.add(["", " ", "mail", "mail:0", "mail:0 soon", "?ab12", f"mail {'9' * 7000}"])
        self.assertEqual(self.pending.pop_due(), [])
