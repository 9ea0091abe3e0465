"""What a parent makes of the ends of its children. tests.concurrency starts real ones."""

import signal
from unittest import mock

from django.test import SimpleTestCase, tag

from django_nobroker.clock import monotonic
from django_nobroker.worker.runtime.supervisor import SILENT_FOR, Child, Supervisor


@tag("any-database")
class ExitCodeTests(SimpleTestCase):
    def test_at_a_stop_only_an_error_is_passed_on(self):
        for ends, expected in (((0, 0), 0), ((3, 0), 0), ((6, 0), 0), ((-15, 0), 0), ((0, 1), 1)):
            supervisor = Supervisor(len(ends), replaces=True)
            children = [mock.Mock(heard_at=0.0, ended=lambda code=code: code) for code in ends]
            for child in children:
                child.is_running = False
            supervisor._children = children
            supervisor._signals.append(15)
            supervisor._told = 1
            with self.subTest(ends):
                self.assertEqual(supervisor.run(), expected)


@tag("any-database")
class SilenceTests(SimpleTestCase):
    def test_a_child_that_has_ended_is_not_reported_as_hanging(self):
        supervisor = Supervisor(1, replaces=False)
        [child] = supervisor._children
        child._process = mock.Mock(poll=lambda: 0)
        child.heard_at = monotonic() - 2 * SILENT_FOR
        with self.assertNoLogs("django_nobroker"):
            supervisor._turn()
            supervisor._turn()


@tag("any-database")
class PauseTests(SimpleTestCase):
    """Seconds until a child that has ended gets a successor."""

    def pauses(self, code, *, has_worked):
        child = Child(0, 1)
        found = []
        for _ in range(3):
            child._process = mock.Mock(poll=lambda: code)
            child._started_at = monotonic()
            child.heard_at = 0.0 if has_worked else None
            self.assertEqual(child.ended(), code)
            found.append(child._pause)
        return found

    def test_none_after_a_limit_and_longer_ones_after_errors(self):
        for code in (0, 6):
            self.assertEqual(self.pauses(code, has_worked=True), [0.0] * 3)
        for code, has_worked in ((0, False), (3, False), (1, True), (-9, True)):
            with self.subTest(code=code):
                self.assertEqual(self.pauses(code, has_worked=has_worked), [0.5, 1.0, 2.0])


@tag("any-database")
class WakingTests(SimpleTestCase):
    def test_a_signal_and_the_end_of_a_child_end_the_wait(self):
        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)
        for number in numbers:
            self.addCleanup(signal.signal, number, signal.getsignal(number))
        supervisor = Supervisor(0, replaces=True)
        supervisor._signals.append(signal.SIGTERM)
        supervisor.run()
        for number in numbers:
            with self.subTest(number.name), mock.patch.object(supervisor, "_waker") as waker:
                signal.raise_signal(number)
                waker.wake.assert_called_once_with()
