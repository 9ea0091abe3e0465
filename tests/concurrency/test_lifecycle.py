"""`worker_started` and `worker_stopped` in each way that the command runs and ends a worker."""

import os
import signal

from django.test import tag

from tests.support.exits import ExitCase

ONE_JOB = "started job stopped"


@tag("any-database")
class LifecycleTests(ExitCase):
    def work(self, *options):
        for name in ("events", "held", "go"):
            (self.scene / name).unlink(missing_ok=True)
        return super().work(*options, handler="tests.concurrency.programs.announcing:handle")

    def events(self):
        """Return what each process has recorded."""
        found = {}
        for pid, event in map(str.split, self.marks("events")):
            found.setdefault(pid, []).append(event)
        return sorted(map(" ".join, found.values()))

    def test_worker_that_is_stopped_sends_each_signal_once(self):
        for options, others in (
            ((), []),
            (("--concurrency", 3), []),
            (("--processes", 2), ["started stopped"]),
            (("--processes", 2, "--preload"), ["started stopped"]),
        ):
            with self.subTest(options):
                self.queue.enqueue("quick")
                worker = self.work(*options)
                self.wait_for_mark("events", 2 + len(others))
                worker.send(signal.SIGINT)
                worker.wait()
                self.assertEqual(self.events(), [ONE_JOB, *others])

    def test_worker_that_reaches_a_limit_sends_each_signal_once(self):
        for option in ("--burst", "--max-jobs=1"):
            with self.subTest(option):
                self.queue.enqueue("quick")
                self.work(option).wait()
                self.assertEqual(self.events(), [ONE_JOB])

    def test_restart_at_a_time_limit_sends_both_again(self):
        for options, events in (((), [f"{ONE_JOB} {ONE_JOB}"]), (("--preload",), [ONE_JOB] * 2)):
            with self.subTest(options):
                self.queue.enqueue("slow", timeout=3)
                self.queue.enqueue("quick")
                self.work("--burst", *options).wait()
                self.assertEqual(self.events(), events)

    def test_stop_is_sent_although_a_job_blocks_the_main_thread(self):
        self.queue.enqueue("stuck")
        worker = self.work("--shutdown-timeout", 0.1)
        self.wait_for_mark("events", 2)
        worker.stop()
        self.assertEqual(self.events(), [ONE_JOB])

    def test_sigterm_lets_a_receiver_finish_and_starts_no_job(self):
        self.queue.enqueue("quick")
        self.mark("hold-started")
        worker = self.work("--heartbeat-file", alive := self.scene / "alive")
        self.wait_for_mark("held")
        worker.send(signal.SIGTERM)
        os.utime(alive, (0, 0))
        self.wait_for(lambda: alive.stat().st_mtime, "a heartbeat")
        self.mark("go")
        worker.wait()
        self.assertEqual(self.events(), ["started returned stopped"])
        self.assertEqual(self.states(), {"ready": 1})

    def test_shutdown_timeout_ends_a_receiver(self):
        self.mark("hold-started")
        worker = self.work("--preload", "--shutdown-timeout", 0.1)
        self.wait_for_mark("held")
        self.assertIn("receiver of worker_started is still running", worker.stop())

    def test_second_signal_ends_a_receiver(self):
        self.mark("hold-stopped")
        worker = self.work("--burst")
        self.wait_for_mark("held")
        self.assertIn("receiver of worker_stopped is still running", worker.force())
