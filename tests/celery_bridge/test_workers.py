"""Celery tasks in worker processes. CELERY_CALLS=1000 enlarges the crash test."""

import os

from celery.exceptions import TimeLimitExceeded, WorkerLostError
from django.db import transaction
from django.test import tag

from django_nobroker import Job
from django_nobroker.models import WorkerProcess
from tests.concurrency.stage import QUICK
from tests.support.bridge import WorkerTestCase

from .base import SETTINGS


class CrashTests(WorkerTestCase):
    def test_exactly_the_committed_tasks_run(self):
        numbers = range(int(os.environ.get("CELERY_CALLS", "90")))
        for number in numbers:
            with transaction.atomic():
                self.task("crash" if number % 150 == 40 else "echo").delay(number)
                transaction.set_rollback(number % 3 == 0)
        self.work_until(lambda: set(self.states()) == {"done"})
        self.assertGreater(len(self.programs), 1)
        self.assertEqual({*map(int, self.marks("calls"))}, {n for n in numbers if n % 3})


@tag("any-database")
class WorkerTests(WorkerTestCase):
    def test_tasks_share_one_thread_that_has_an_event_loop(self):
        for _ in range(12):
            self.task("thread").delay()
        self.worker(None, "--concurrency=4", "--burst").wait()
        self.assertEqual((self.states(), len({*self.marks("calls")})), ({"done": 12}, 1))

    def test_chains_run_to_their_end_with_any_prefetch(self):
        echo = self.task("echo")
        for prefetch in (0, 0.5):
            with self.subTest(prefetch=prefetch):
                results = [(echo.s(n) | echo.s() | echo.s()).delay() for n in range(20)]
                self.worker(None, f"--prefetch={prefetch}", "--burst").wait()
                self.assertEqual([result.result for result in results], [*range(20)])
        self.assertEqual((self.states(), len(self.marks("calls"))), ({"done": 120}, 120))

    def test_thread_pool_runs_tasks_together(self):
        self.task("meet").delay()
        self.task("meet").delay()
        nobroker = {"CELERY_APP": "tests.celery_bridge.project.threaded_app"}
        self.worker(None, "--concurrency=2", "--burst", nobroker=nobroker).wait()
        self.assertEqual(self.states(), {"done": 2})

    @tag("smoke")
    def test_start_up_hooks_and_scheduler_run_around_the_tasks(self):
        self.app.send_task("report")
        nobroker = {"CELERY_APP": "tests.celery_bridge.start_up.app"}
        self.worker(None, "--burst", nobroker=nobroker).wait()
        self.assertEqual(self.marks("calls"), ["step started", "eu", "eu", "step stopped"])

    def test_hard_time_limit(self):
        result = self.task("hang").apply_async(time_limit=0.5)
        self.task("echo").delay(1)
        self.worker(None, "--burst").wait()
        self.assertEqual(self.states(), {"dead": 1, "done": 1})
        self.assertIsInstance(result.result, TimeLimitExceeded)
        self.assertIn("JobTimeout", Job.objects.dead().get().error_class)

    def test_terminate_stops_a_task_and_not_its_worker(self):
        result = self.task("hang").delay()
        self.task("echo").delay(1)
        worker = self.worker(None, "--burst")
        self.wait_for_mark("calls")
        result.revoke(terminate=True)
        worker.wait()
        self.assertEqual((self.marks("calls"), result.state), (["call", "1"], "REVOKED"))
        self.assertEqual(str(result.result), "terminated")

    def test_handled_signal_can_be_repeated_and_overruled(self):
        result = self.task("stubborn").delay()
        self.task("echo").delay(1)
        worker = self.worker(None, "--burst")
        for count in (2, 3):
            self.wait_for_mark("calls", count)
            result.revoke(terminate=True, signal="SIGINT")
        self.wait_for_mark("calls", 4)
        Job.objects.filter(task="stubborn").cancel(terminate=True)
        worker.wait()
        self.assertEqual(self.marks("calls"), ["call", "handling", "SIGINT", "SIGINT", "1"])

    def test_signal_that_is_passed_on_stops_the_task_and_not_its_worker(self):
        result = self.task("polite").delay()
        self.task("echo").delay(1)
        worker = self.worker(None, "--burst")
        self.wait_for_mark("calls")
        result.revoke(terminate=True)
        worker.wait()
        self.assertEqual(self.marks("calls"), ["handling", "SIGTERM", "1"])

    def test_sigusr1_is_the_soft_limit_with_several_slots(self):
        result = self.task("spin").delay()
        worker = self.worker(None, "--burst", "--concurrency=2")
        self.wait_for_mark("calls")
        result.revoke(terminate=True, signal="SIGUSR1")
        worker.wait()
        self.assertEqual(self.marks("calls"), ["spinning", "cleaned up"])

    def test_only_a_worker_that_has_loaded_the_tasks_answers_ping(self):
        self.worker(
            None, "--name=broken", nobroker={"CELERY_APP": f"{__package__}.project.broken_app"}
        )
        self.worker(None, "--name=whole")
        self.wait_for(lambda: WorkerProcess.objects.count() == 2, "both workers")
        [reply] = self.wait_for(self.app.control.ping, "a reply")
        self.assertRegex(*reply, "^whole@")

    def test_lost_worker_calls_the_errback(self):
        with self.settings(NOBROKER={**SETTINGS, "MAX_ATTEMPTS": 1}):
            errback = self.task("echo").si("errback")
            result = self.task("crash").apply_async([1], link_error=errback)
        self.work_until(lambda: self.marks("calls") == ["errback"])
        self.assertIsInstance(result.result, WorkerLostError)


@tag("any-database")
class NodeSignalTests(WorkerTestCase):
    nobroker = QUICK | {"CELERY_APP": f"{__package__}.node.app"}

    def assert_sent_once_across_a_replacement(self, *options):
        worker = self.worker(None, *options)
        self.wait_for_states(dead=1, done=1)
        worker.stop()
        calls = self.marks("calls")
        self.assertEqual(calls.count("worker_process_init"), 2)
        self.assertEqual(
            [call for call in calls if call != "worker_process_init"],
            [
                "worker_ready after 1 worker_init",
                "task after 1 worker_init",
                "worker_shutting_down",
                "worker_shutdown",
            ],
        )

    def test_worker_that_restarts_in_place(self):
        self.assert_sent_once_across_a_replacement()

    def test_processes(self):
        self.assert_sent_once_across_a_replacement("--processes=1")

    def test_preloaded_processes(self):
        self.assert_sent_once_across_a_replacement("--preload")

    def test_burst_runs_what_worker_ready_enqueues(self):
        self.worker(None, "--preload", "--burst").wait()
        self.assertEqual(self.states()["dead"], 1)
