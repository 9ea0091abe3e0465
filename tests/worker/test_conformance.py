"""Every way to execute a job, against every way to end: the same row, log, signals and cleanup."""

import logging
from contextlib import contextmanager
from itertools import product
from logging.handlers import BufferingHandler
from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.core import mail
from django.db import connection
from django.test import TransactionTestCase, override_settings

from django_nobroker import Job, Queue
from django_nobroker.models import Total, WorkerProcess
from django_nobroker.tasks.framework import task_finished
from django_nobroker.testing import run_due
from tests.processes import finish, spawn
from tests.reporting.test_admin_mail import ADMIN, MAILERS
from tests.rows import HOUR, expire, seen_expired
from tests.test_signals import NAMES, heard
from tests.work import DEADLINE, Background, eventually, work, worker
from tests.worker import conformance_jobs as jobs
from tests.worker.execution.test_timeouts import IS_PLAIN, WHY

SETTINGS = {"MIDDLEWARE": [f"{jobs.__name__}.Middleware"], "MAX_ATTEMPTS": 1}
MODES = ("thread", "async", "atomic", "async_atomic")
CLEAN_ATTEMPT = [("enter", False, "en-us"), ("exit", False)]
SIGNALS = {
    "done": ["job_done"],
    "ready": ["job_failed"],
    "dead": ["job_failed", "job_dead"],
    "cancelled": ["lease_lost"],
}
LEVELS = {"done": [], "ready": ["WARNING"], "dead": ["ERROR"], "cancelled": ["WARNING"]}
RESULTS = {"done": ["SUCCESSFUL"], "ready": [], "dead": ["FAILED"], "cancelled": ["FAILED"]}


def inline(handler):
    run_due("default", handler)


@override_settings(NOBROKER=SETTINGS, ADMINS=[ADMIN], MAILERS=MAILERS)
class ConformanceTests(TransactionTestCase):
    def test_success_ends_as_done(self):
        self.check("success", [work, inline], "done")

    def test_error_on_the_last_attempt_ends_as_dead(self):
        self.check("error", [work, inline], "dead", "ValueError")

    def test_error_with_attempts_left_is_retried(self):
        with (
            self.settings(NOBROKER={**SETTINGS, "MAX_ATTEMPTS": 2}),
            mock.patch("django_nobroker.worker.completer.wait_after", return_value=HOUR),
        ):
            self.check("error", [work, inline], "ready", "ValueError")

    def test_cancellation_ends_as_cancelled(self):
        self.check("cancel", [work, inline], "cancelled")

    @skipIf(IS_PLAIN, WHY)
    def test_time_limit_ends_with_job_timeout(self):
        def overrun(handler):
            with Background(worker(handler)) as up:
                self.assertTrue(jobs.started.wait(DEADLINE))
                [claimed] = up.worker._context.claimed_jobs.all()
                claimed.since -= HOUR - 0.2
                up.wait()
            self.assertFalse(up.worker.limit_was_ignored)

        with self.settings(NOBROKER={**SETTINGS, "TIMEOUT": HOUR}):
            self.check("timeout", [overrun], "dead", "JobTimeout")

    def test_graceful_shutdown_lets_the_job_finish(self):
        def stop(handler):
            with Background(worker(handler, burst=False)) as up:
                self.assertTrue(jobs.started.wait(DEADLINE))
                up.worker.stop()
                jobs.proceed.set()

        self.check("shutdown", [stop], "done")

    def test_forced_shutdown_interrupts_the_job(self):
        def stop(handler):
            with Background(worker(handler, burst=False, shutdown_timeout=0.01)):
                self.assertTrue(jobs.started.wait(DEADLINE))
            jobs.proceed.set()
            eventually(lambda: jobs.steps == CLEAN_ATTEMPT)

        # A thread that keeps SQLite's write lock until the exit ends like a crash.
        skipped = "atomic" if connection.vendor == "sqlite" else None
        self.check("interrupt", [stop], "dead", "Interrupted", skipped)

    def test_crash_ends_with_a_lost_lease(self):
        def crash(handler):
            finish(spawn("-m", "django", "nobroker_work", handler, "--burst"), code=jobs.CRASHED)
            WorkerProcess.objects.all().delete()
            expire(job := Job.objects.get())
            seen_expired(job, seconds=HOUR)
            inline(handler)

        self.check("crash", [crash], "dead", "LeaseLost")

    def test_the_next_job_starts_clean(self):
        for mode, drive in product(MODES, [work, inline]):
            with self.subTest(mode=mode, drive=drive.__name__), self.observed():
                Queue().enqueue("error")
                getattr(jobs, f"{mode}_task").enqueue("success")
                drive(f"{jobs.__name__}.{mode}_handler")
                self.assertEqual(jobs.steps, CLEAN_ATTEMPT * 2)

    def check(self, ending, drivers, state, error="", skipped=None):
        modes = [mode for mode in MODES if mode != skipped]
        for mode, is_task, drive in product(modes, [False, True], drivers):
            with self.subTest(mode=mode, task=is_task, drive=drive.__name__), self.observed():
                (getattr(jobs, f"{mode}_task") if is_task else Queue()).enqueue(ending)
                drive(f"{jobs.__name__}.{mode}_handler")
                self.assert_row(state, error)
                self.assert_reported(state, error)
                self.assertEqual(self.results, RESULTS[state] if is_task else [])
                self.assertEqual(jobs.steps, [] if ending == "crash" else CLEAN_ATTEMPT)
                self.assertEqual(Group.objects.exists(), state == "done" or "atomic" not in mode)
                self.assertFalse(WorkerProcess.objects.exists())

    def assert_row(self, state, error):
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts, job.lease_expires_at), (state, 1, None))
        if state != "cancelled":
            classes = [one.error_class.rpartition(".")[2] for one in job.failed_attempts.all()]
            self.assertEqual(classes, [error] if error else [])

    def assert_reported(self, state, error):
        is_dead = state == "dead"
        records = [r for r in self.records if hasattr(r, "job_id") or r.levelname == "ERROR"]
        self.assertEqual([record.levelname for record in records], LEVELS[state])
        for record in records:
            self.assertEqual(record.job_id, Job.objects.get().id)
            self.assertIn(error, record.getMessage())
            self.assertEqual(bool(record.exc_info), is_dead)
        sent = [(name, type(raised).__name__) for name, _, raised in self.signals]
        self.assertEqual(sent, [(name, error or "NoneType") for name in SIGNALS[state]])
        self.assertEqual(len(mail.outbox), is_dead)
        counts = Total.objects.values_list("done", "failed", "dead").first() or (0, 0, 0)
        self.assertEqual(counts, (state == "done", bool(error), is_dead))

    @contextmanager
    def observed(self):
        """Start with empty tables, and collect the log and the signals."""
        for model in (Job, Group, Total):
            model.objects.all().delete()
        for state in (jobs.steps, jobs.started, jobs.proceed, mail.outbox):
            state.clear()
        log = BufferingHandler(1000)
        log.setLevel(logging.WARNING)
        self.results, self.records = [], log.buffer
        task_finished.connect(self.finished)
        with (
            mock.patch.object(logging.root, "handlers", [log]),
            heard(*NAMES[1:]) as self.signals,
        ):
            try:
                yield
            finally:
                task_finished.disconnect(self.finished)
                # The parallel runner pickles the test case of a failed subtest.
                del self.records, self.signals

    def finished(self, task_result, **kwargs):
        self.results.append(task_result.status)
