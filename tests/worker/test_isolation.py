"""Each job starts clean, whatever the handlers before it did to their thread or process."""

import contextvars
import logging
import multiprocessing
import os
import signal
import sys
import time
from unittest import mock, skipUnless

from django.test import TransactionTestCase, tag
from django.utils import timezone, translation

from django_nobroker import Queue, policy
from tests.support.work import DEADLINE, Quiet, work

TAGS = ["driver", "runtime"]

CUSTOMER = contextvars.ContextVar("customer", default=None)


def found_and_changed(job):
    """Add what a handler finds, and leave something else behind."""
    SEEN.append((translation.get_language(), timezone.get_current_timezone_name(), CUSTOMER.get()))
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    CUSTOMER.set(job.id)


async def found_and_changed_async(job):
    found_and_changed(job)


SEEN = []


@tag("exhaustive")
class ContextTests(Quiet, TransactionTestCase):
    def test_language_time_zone_and_context_variables_are_reset(self):
        atomic = policy(atomic=True)
        for handler in (
            found_and_changed,
            found_and_changed_async,
            atomic(found_and_changed),
            atomic(found_and_changed_async),
        ):
            with self.subTest(handler=handler):
                SEEN.clear()
                Queue().enqueue_many(range(3))
                self.assertEqual(work(handler).succeeded, 3)
                self.assertEqual(SEEN, [("en-us", "America/Chicago", None)] * 3)


@tag("exhaustive")
class ProcessTests(TransactionTestCase):
    def test_logging_is_restored_after_a_handler_disables_it(self):
        def handler(job):
            logging.disable(logging.CRITICAL)
            # As logging.config does to each logger that exists.
            log.disabled = True
            raise ValueError

        log = logging.getLogger("django_nobroker")
        self.addCleanup(setattr, log, "disabled", False)
        self.addCleanup(logging.disable, logging.root.manager.disable)
        Queue(max_attempts=2).enqueue(1)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            work(handler)
        self.assertIn("ended with ValueError", "".join(logs.output))

    def test_logger_that_was_disabled_before_the_start_is_enabled(self):
        self.enterContext(mock.patch.object(logging.getLogger("django_nobroker"), "disabled", True))
        Queue(max_attempts=2).enqueue(1)
        with mock.patch.object(logging.Logger, "callHandlers") as handle:
            work(lambda job: 1 / 0)
        self.assertIn("ZeroDivisionError", str([c.args[0].getMessage() for c in handle.mock_calls]))

    @skipUnless(hasattr(signal, "pthread_sigmask"), "processes are not forked here")
    def test_process_forked_by_a_handler_can_be_terminated(self):
        codes = []

        def handler(job):
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[DEADLINE])
            child.start()
            child.terminate()
            child.join(DEADLINE)
            codes.append(child.exitcode)

        Queue().enqueue(1)
        work(handler, handle_signals=True)
        self.assertEqual(codes, [-signal.SIGTERM])

    @skipUnless(hasattr(os, "fork"), "processes are not forked here")
    def test_forked_child_exits_instead_of_running_the_worker(self):
        def handler(job):
            child = os.fork()
            if not child:
                sys.exit(3)
            codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

        codes = []
        Queue().enqueue(1)
        self.assertEqual(work(handler).succeeded, 1)
        self.assertEqual(codes, [3])


class FrozenTests(Quiet, TransactionTestCase):
    def test_idle_timeout_works_when_a_test_freezes_time(self):
        with mock.patch.object(time, "monotonic", return_value=1.0):
            self.assertEqual(work(print, burst=False, idle_timeout=0.05).leased, 0)
