"""`worker_started` and `worker_stopped` for a worker inside another program."""

import sys
from functools import partial
from signal import SIG_IGN, SIGTERM, getsignal, raise_signal
from signal import signal as set_handler
from unittest import mock

from django.db import connections, transaction
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, Worker
from django_nobroker.db.clock import monotonic
from django_nobroker.signals import job_done, worker_started, worker_stopped
from django_nobroker.worker.claiming import stop_conditions
from django_nobroker.worker.runtime import process
from tests.support.work import eventually, host, run, states, work, worker


def do_nothing(job):
    pass


class LifecycleTests(TransactionTestCase):
    def connect(self, signal, receiver):
        signal.connect(receiver, weak=False)
        self.addCleanup(signal.disconnect, receiver)

    @tag("exhaustive")
    def test_signals_surround_each_run(self):
        def receive(signal, sender, worker, **kwargs):
            seen.append((signal, sender, worker, *states(job)))

        self.connect(worker_started, receive)
        self.connect(job_done, lambda **kwargs: seen.append("job_done"))
        self.connect(worker_stopped, receive)
        for concurrency in (1, 2):
            one = Worker("default", do_nothing, concurrency=concurrency, max_jobs=1)
            for inline in (False, True):
                with self.subTest(concurrency=concurrency, inline=inline):
                    seen, job = [], Queue().enqueue(1)
                    one.run(inline=inline)
                    first = (worker_started, Worker, one, "ready")
                    last = (worker_stopped, Worker, one, "done")
                    self.assertEqual(seen, [first, "job_done", last])

    def test_errors_of_receivers_are_logged(self):
        self.connect(worker_started, lambda **kwargs: 1 / 0)
        self.connect(worker_stopped, lambda **kwargs: sys.exit(1))
        Queue().enqueue(1)
        with self.assertLogs("django.dispatch"), self.assertLogs("django_nobroker") as logs:
            self.assertEqual(work(do_nothing, handle_signals=True).succeeded, 1)
        errors = [one.exc_info[0] for one in logs.records if one.exc_info]
        self.assertEqual(errors, [ZeroDivisionError, SystemExit])

    def test_exit_reaches_a_program_that_handles_signals_itself(self):
        self.connect(worker_started, lambda **kwargs: sys.exit(1))
        with self.assertRaises(SystemExit):
            work(do_nothing)

    def assert_stops_gracefully(self, replace):
        """Replace the SIGTERM handler where Celery's start-up can, and signal the second job."""

        def handler(job):
            if job.payload == "first":
                Queue().enqueue("second")
            else:
                raise_signal(SIGTERM)
                eventually(lambda: one._latest_run.context.was_told_to_stop)

        before = getsignal(SIGTERM)
        for concurrency in (1, 2):
            Queue().enqueue("first", max_attempts=1)
            one = worker(handler, handle_signals=True, concurrency=concurrency)
            host(one, on_start=lambda: set_handler(SIGTERM, replace(getsignal(SIGTERM))))
            stats = one.run()
            self.assertEqual((stats.succeeded, stats.failed), (2, 0))
            self.assertFalse(one._latest_run.context.is_aborting)
            self.assertIs(getsignal(SIGTERM), before)

    @tag("lengthy")
    def test_project_keeps_its_sigterm_handler_whatever_a_receiver_installs(self):
        own = mock.Mock()
        self.connect(worker_started, lambda **kwargs: set_handler(SIGTERM, mock.Mock()))
        self.assert_stops_gracefully(lambda usual: own)
        self.assertEqual(own.call_count, 2)

    @tag("exhaustive")
    def test_sigterm_handler_that_exits_or_fails_lets_the_job_finish(self):
        self.assert_stops_gracefully(lambda usual: mock.Mock(side_effect=SystemExit))
        with self.assertLogs("django_nobroker", "ERROR"):
            self.assert_stops_gracefully(lambda usual: mock.Mock(side_effect=ValueError))

    @tag("lengthy")
    @mock.patch.object(process, "SAME_STOP_WITHIN", 0.0)
    def test_sigterm_that_is_passed_on_late_is_no_second_signal(self):
        self.assert_stops_gracefully(partial)

    @tag("lengthy")
    def test_sigterm_that_is_ignored_during_start_up_is_handled_again(self):
        self.assert_stops_gracefully(lambda usual: SIG_IGN)

    def test_transaction_that_a_receiver_leaves_open_affects_nothing(self):
        def receive(**kwargs):
            transaction.atomic().__enter__()
            Queue().enqueue("uncommitted")

        self.connect(worker_started, receive)
        Queue().enqueue(1)
        work(do_nothing)
        self.assertFalse(connections["default"].in_atomic_block)
        self.assertEqual([job.state for job in Queue().list_jobs()], ["done"])

    def test_supervisor_gets_heartbeats_during_a_receiver(self):
        one, seen = worker(do_nothing), []
        host(one, on_beat=(beat := mock.Mock()))
        self.connect(
            worker_started, lambda **kwargs: seen.append(eventually(lambda: beat.call_count > 2))
        )
        run(one)
        self.assertEqual(seen, [True])

    def test_slow_receiver_does_not_use_up_max_time(self):
        def take_an_hour(**kwargs):
            clock = mock.patch.object(stop_conditions, "monotonic", lambda: monotonic() + 3600)
            self.enterContext(clock)

        self.connect(worker_started, take_an_hour)
        Queue().enqueue_many(range(5))
        self.assertEqual(work(do_nothing, max_time=600).succeeded, 5)
