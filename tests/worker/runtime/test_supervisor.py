"""The supervisor's decisions, with fake processes. tests.concurrency starts real ones."""

import os
import signal
from unittest import mock

from django.test import SimpleTestCase, tag

from django_nobroker.worker.runtime import supervisor
from django_nobroker.worker.runtime.parent import Parent
from django_nobroker.worker.runtime.supervisor import SILENT_FOR, Supervisor
from tests.support.work import Quiet


@tag("any-database")
class SupervisorTests(Quiet, SimpleTestCase):
    def setUp(self):
        super().setUp()
        self.started, self.now = [], 0.0
        self.enterContext(mock.patch.object(supervisor.subprocess, "Popen", self.popen))
        self.enterContext(mock.patch.object(supervisor, "monotonic", lambda: self.now))
        self.killpg = self.enterContext(mock.patch.object(os, "killpg"))
        for name in ("INT", "TERM", "HUP", "CHLD", "USR1", "USR2"):
            number = getattr(signal, f"SIG{name}")
            self.addCleanup(signal.signal, number, signal.getsignal(number))

    def popen(self, args, pass_fds, **kwargs):
        process = mock.Mock(**{"poll.return_value": None})
        process.db = Parent(os.dup(pass_fds[0]), 0, 1)
        self.addCleanup(process.db._socket.close)
        self.started.append(process)
        return process

    def start(self, count=1, *, ready=True, **options):
        self.started.clear()
        self.supervisor = Supervisor(count, **options)
        children = self.supervisor._children
        self.addCleanup(lambda: [child.socket.close() for child in children])
        self.tick()
        if ready:
            self.started[0].db.heartbeat()
            self.tick()
        return self.started[0]

    def tick(self, seconds=0.0):
        self.now += seconds
        return self.supervisor.tick(seconds)

    def exit(self, code, index=-1):
        self.started[index].poll.return_value = code
        return self.tick()

    def assert_exits_with(self, code):
        self.assertFalse(self.tick())
        self.assertEqual(self.supervisor.run(), code)

    def test_only_errors_are_passed_on_at_shutdown(self):
        for codes, expected in (((0, 0), 0), ((3, 0), 0), ((6, 0), 0), ((-15, 0), 0), ((0, 1), 1)):
            with self.subTest(codes):
                self.start(2)
                self.supervisor._on_signal(signal.SIGTERM, None)
                for index, code in enumerate(codes):
                    self.exit(code, index)
                self.assert_exits_with(expected)

    def test_exit_codes_are_fatal_only_at_startup(self):
        for code in supervisor.FATAL:
            with self.subTest(code):
                self.start()
                self.exit(code)
                self.tick(1)
                self.assertEqual(len(self.started), 2)
                self.exit(code)
                self.assert_exits_with(code)

    def test_burst_passes_on_startup_errors(self):
        for code in (1, 3):
            self.start(2, ready=False, finite=True)
            self.exit(code)
            self.assert_exits_with(code)

    def test_burst_replaces_crashed_workers_until_max_time(self):
        self.start(finite=True, max_time=5)
        self.exit(-9)
        self.tick(6)
        self.started[1].db.heartbeat()
        self.exit(-9)
        self.assert_exits_with(1)

    def test_backoff_applies_to_errors_only(self):
        for code, ready in ((0, True), (6, True), (0, False), (3, False), (1, True), (-9, True)):
            self.start(ready=False)
            pauses = []
            for _ in range(3):
                if ready:
                    self.started[-1].db.heartbeat()
                self.exit(code)
                pauses.append(self.supervisor._slots[0].pause)
                self.tick(pauses[-1])
            self.assertEqual(pauses, [0, 0, 0] if ready and code in (0, 6) else [0.5, 1, 2])

    def test_silent_child_is_killed_after_its_announced_timeout(self):
        child = self.start()
        child.db.heartbeat(600)
        self.tick()
        self.tick(599)
        self.killpg.assert_not_called()
        self.tick(2)
        self.killpg.assert_called_once_with(child.pid, signal.SIGKILL)

    def test_child_that_hangs_at_startup_is_killed_and_the_next_gets_longer(self):
        self.start(ready=False)
        self.tick(SILENT_FOR + 1)
        self.killpg.assert_called_once()
        self.exit(-9)
        self.killpg.reset_mock()
        self.tick(SILENT_FOR + 1)
        self.killpg.assert_not_called()
        self.supervisor._on_signal(signal.SIGTERM, None)
        self.tick()
        self.started[1].terminate.assert_called_once()

    def test_log_names_the_signal_and_its_usual_cause(self):
        expected = {
            1: "exited with 1; restarting.",
            -signal.SIGKILL: "(SIGKILL, usually because the system or the container ran out of",
            -signal.SIGSEGV: "(SIGSEGV, usually because native code crashed)",
            -signal.SIGALRM: "(SIGALRM)",
            -40: "(signal 40)",
        }
        for code, text in expected.items():
            with self.subTest(code), self.assertLogs("django_nobroker") as logs:
                self.start()
                self.exit(code)
                self.assertIn(text, logs.output[0])

    def test_log_does_not_blame_memory_for_a_child_that_was_killed_for_its_silence(self):
        self.start()
        self.tick(SILENT_FOR + 1)
        with self.assertLogs("django_nobroker") as logs:
            self.exit(-signal.SIGKILL)
        self.assertIn("exited with -9; restarting.", logs.output[0])

    def test_exited_child_is_not_reported_as_silent(self):
        self.start(finite=True).poll.return_value = 0
        with self.assertNoLogs("django_nobroker"):
            self.assertFalse(self.tick(2 * SILENT_FOR))
        self.killpg.assert_not_called()

    def test_retiring_children_are_replaced_at_once_but_do_not_pile_up(self):
        first = self.start()
        for _ in range(2):
            self.started[-1].db.heartbeat(retiring=True)
            self.tick()
            self.assertEqual(len(self.started), 2)
        self.exit(6, 0)
        self.killpg.assert_called_once_with(first.pid, signal.SIGKILL)
        self.exit(6, 1)
        self.assertEqual(len(self.started), 3)

    def test_stop_signal_that_arrives_twice_interrupts_no_job(self):
        child = self.start()
        with mock.patch("django_nobroker.worker.runtime.process.monotonic", lambda: self.now):
            for seconds in (0.05, 2.0):
                self.supervisor._on_signal(signal.SIGTERM, None)
                self.tick(seconds)
            self.assertEqual(child.db._socket.recv(9), supervisor.STOP)
            self.supervisor._on_signal(signal.SIGTERM, None)
            self.tick()
        self.assertEqual(child.db._socket.recv(9), supervisor.STOP_AT_ONCE)

    def test_sighup_never_interrupts_jobs(self):
        child = self.start()
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGTERM, signal.SIGHUP):
            self.supervisor._on_signal(number, None)
            self.tick()
        self.assertEqual(child.db._socket.recv(9), supervisor.STOP)

    def test_signals_end_the_wait(self):
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        parent = Supervisor(0)
        parent.run()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
            with self.subTest(number.name), mock.patch.object(parent, "_waker") as waker:
                signal.raise_signal(number)
                waker.wake.assert_called_once_with()
