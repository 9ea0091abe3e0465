"""A SIGTERM handler that the project installs while a worker starts, as in Celery's signals."""

import os
import signal
import threading
from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.db import connections, transaction
from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.worker.run import Run
from django_nobroker.worker.runtime import process
from tests.support.work import DEADLINE, Quiet, states, worker

TAGS = ["runtime"]


def terminate(job=None):
    signal.raise_signal(signal.SIGTERM)


@skipIf(os.name == "nt", "jobs don't run on the main thread")
class StopHandlerTests(Quiet, TransactionTestCase):
    def work(self, run_job, on_signal):
        """Run one job, which must succeed. `on_signal` gets a call of the worker's handler."""
        serve = Run._serve

        def install_and_serve(run):
            self.context = run.context
            usual = signal.signal(signal.SIGTERM, lambda *args: on_signal(lambda: usual(*args)))
            serve(run)

        job = Queue().enqueue(1)
        with mock.patch.object(Run, "_serve", install_and_serve):
            worker(run_job, handle_signals=True).run()
        self.assertEqual(states(job), ["done"])

    @tag("lengthy")
    def test_closing_connections_does_not_roll_back_the_job(self):
        closed = threading.Event()

        @transaction.atomic
        def create(job):
            Group.objects.create(name="kept")
            terminate()
            assert closed.wait(DEADLINE)

        self.work(create, lambda usual: (connections.close_all(), closed.set()))
        self.assertTrue(Group.objects.exists())

    def test_slow_handler_outlasts_the_job_and_is_waited_for(self):
        joining, seen, join = threading.Event(), [], process.Signals.join_handlers
        with mock.patch.object(
            process.Signals, "join_handlers", lambda *args: (joining.set(), join(*args))
        ):
            self.work(terminate, lambda usual: seen.append(joining.wait(DEADLINE)))
        self.assertEqual(seen, [True])

    def test_late_call_of_the_workers_handler_is_no_second_signal(self):
        def call_late(usual):
            with mock.patch.object(process, "monotonic", return_value=1e12):
                usual()

        self.work(terminate, call_late)
        self.assertFalse(self.context.is_aborting)

    def test_failure_is_logged(self):
        with self.assertLogs("django_nobroker", "ERROR") as said:
            self.work(terminate, lambda usual: signal.signal(signal.SIGTERM, signal.SIG_IGN))
        self.assertIn("handler of SIGTERM failed", said.output[0])

    def test_handler_runs_on_the_main_thread_once_the_job_has_ended(self):
        seen = []
        with mock.patch("django_nobroker.worker.run.close_all_kept", terminate):
            self.work(lambda job: None, lambda usual: seen.append(threading.current_thread()))
        self.assertEqual(seen, [threading.main_thread()])
