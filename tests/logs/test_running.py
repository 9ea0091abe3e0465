"""What a job tells while it runs, and where it hung."""

import asyncio
import threading
import time
from unittest import mock

from django.contrib.auth.models import User
from django.test import override_settings, tag

from django_nobroker import Queue
from django_nobroker.worker import renewal
from django_nobroker.worker.maintenance import logs
from tests.support.admin.jobs import page
from tests.support.commands import nobroker
from tests.support.logs import logger, messages, store_logs
from tests.support.timeouts import query_in_a_loop
from tests.support.work import DEADLINE, eventually, states, work
from tests.worker.limits import LimitCase, claim_of, reach_limit


@mock.patch.object(logs, "SAVE_AFTER", 0)
class RunningTests(LimitCase):
    def setUp(self):
        super().setUp()
        store_logs(self)

    @tag("lengthy")
    def test_lines_are_saved_while_the_job_runs(self):
        def handler(job):
            logger.info("first")
            eventually(lambda: messages(job))
            logger.info("last")

        self.assertEqual(messages(self.attempt(handler)), [["first", "last"]])

    @tag("lengthy")
    def test_time_limit_strikes_while_a_record_is_formatted(self):
        class Slow:
            def __str__(self):
                query_in_a_loop()

        def handler(job):
            try:
                reach_limit(job, after=0.2)
                logger.info(Slow())
            finally:
                logger.info("cleaning up")

        self.assertEqual(messages(self.assert_times_out(handler)), [["cleaning up"]])

    def test_slow_record_does_not_block_other_jobs(self):
        both = threading.Barrier(2, timeout=DEADLINE / 2)

        class Slow:
            def __str__(self):
                both.wait()
                return "met"

        jobs = Queue().enqueue_many(range(2))
        work(lambda job: logger.info(Slow()), concurrency=2)
        self.assertEqual(list(map(messages, jobs)), [[["met"]]] * 2)

    @tag("exhaustive", "locks")
    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1})
    @mock.patch.object(renewal, "RENEW_BELOW", 2)
    def test_warning_about_a_long_run_has_the_stack(self):
        def wait_for_warning(job):
            claim_of(job).since -= 100_000
            eventually(lambda: messages(job))

        def ask_the_bank(job):
            wait_for_warning(job)

        async def ask_the_carrier(job):
            await asyncio.to_thread(wait_for_warning, job)

        for handler in (ask_the_bank, ask_the_carrier):
            with self.subTest(handler), self.assertLogs("django_nobroker", "WARNING") as said:
                [[line]] = messages(self.attempt(handler))
                self.assertRegex(line, f"(?s)has been running for.*in {handler.__name__}")
                self.assertEqual(said.records[0].getMessage(), line)


@tag("exhaustive", "locks")
class TerminationTests(LimitCase):
    def assert_shows_the_place(self, handler):
        with self.assertLogs("django_nobroker", "WARNING") as said:
            job = self.attempt(handler)
        self.assertEqual(states(job), ["cancelled"])
        self.client.force_login(User.objects.create_superuser("ann"))
        top = self.client.get(page(job)).content.decode().partition("Timeline")[0]
        for output in (said.output[-1], nobroker("show", job.pk), top):
            self.assertIn("in ask_the_bank", output)

    def test_job_on_the_main_thread(self):
        def ask_the_bank(job):
            Queue().cancel(id=job.id, terminate=True)
            time.sleep(DEADLINE)

        self.assert_shows_the_place(ask_the_bank)

    def test_job_on_a_thread_shows_where_it_waited_and_not_its_next_query(self):
        def ask_the_bank(job):
            Queue().cancel(id=job.id, terminate=True)
            eventually(lambda: claim_of(job).aborted_by)

        self.concurrency = 2
        self.assert_shows_the_place(lambda job: ask_the_bank(job) or query_in_a_loop())

    def test_coroutine(self):
        async def ask_the_bank(job):
            await asyncio.to_thread(Queue().cancel, id=job.id, terminate=True)
            await asyncio.sleep(DEADLINE)

        self.assert_shows_the_place(ask_the_bank)
