"""The threads of a worker, and their waits, which even a signal handler can end early."""

import signal
import threading
import time
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.worker.threads import Waker, WorkerThread
from tests.support.work import DEADLINE

TAGS = ["runtime"]


class WakerTests(SimpleTestCase):
    def setUp(self):
        self.waker = Waker()

    def assert_woken(self):
        began = time.monotonic()
        self.waker.wait(DEADLINE)
        self.assertLess(time.monotonic() - began, DEADLINE / 2)

    def test_wait_returns_after_its_timeout(self):
        self.waker.wait(0.001)
        self.waker.wait(-1)

    def test_wake_before_the_wait_is_not_missed(self):
        self.waker.wake()
        self.assert_woken()

    def test_repeated_wakes_are_merged(self):
        for _ in range(100):
            self.waker.wake()
        self.assert_woken()
        self.assertEqual(self.waker._calls.qsize(), 0)
        self.waker.wake()
        self.assert_woken()

    def test_wake_from_another_thread_ends_the_wait(self):
        timer = threading.Timer(0.05, self.waker.wake)
        timer.start()
        self.assert_woken()
        timer.join()

    def test_wake_from_a_signal_handler_ends_the_wait(self):
        before = signal.signal(signal.SIGALRM, lambda *args: self.waker.wake())
        self.addCleanup(signal.signal, signal.SIGALRM, before)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        self.assert_woken()


class JoinTests(SimpleTestCase):
    def test_thread_that_another_one_is_starting_can_be_joined(self):
        work = mock.Mock()
        thread = WorkerThread("starting", work, self.fail)
        # A new thread sets its ident before it counts as started.
        with mock.patch.object(WorkerThread, "ident", 1):
            thread.join(DEADLINE)
        work.assert_not_called()

    def test_running_thread_is_waited_for(self):
        thread = WorkerThread("running", lambda: threading.Event().wait(0.05), self.fail)
        thread.start()
        thread.join(DEADLINE)
        self.assertFalse(thread.is_alive())
