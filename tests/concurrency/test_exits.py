"""How a worker's process is replaced after an interruption, and that it always ends."""

import os
import signal
import sys
from pathlib import Path
from unittest import skipUnless

from django.db import transaction
from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.models import Attempt
from django_nobroker.worker.runtime import system
from tests.support.exits import ACT, STARTED, ExitCase, missing_table
from tests.support.processes import ROOT
from tests.task_samples import add

from .programs.lasting import ignore_limit

TAGS = ["exits"]

STARTING = "tests.concurrency.programs.starting:handle"
on_linux = skipUnless(sys.platform == "linux", "needs /proc")


@tag("any-database")
class RestartTests(ExitCase):
    def test_burst_goes_on_after_an_interruption(self):
        for options in ((), ("--processes", 1), ("--preload",)):
            with self.subTest(options):
                self.queue.enqueue_many([["overrun"], []])
                said = self.work("--burst", *options).wait()
                self.assertEqual(self.states(), {"dead": 1, "done": 1})
                self.assertEqual(said.count(STARTED), 2)
                self.assertNotIn("restarting", said)
            Job.objects.all().delete()

    def test_restart_keeps_the_pid_and_undoes_changes_of_directory_and_environment(self):
        self.queue.enqueue_many([["chdir", "setenv", "overrun"], []])
        worker = self.work("--burst")
        worker.wait()
        self.assertEqual(self.marks("started"), [str(worker.process.pid)] * 2)

    def test_restart_keeps_what_is_left_of_max_jobs(self):
        for options in ((), ("--burst", "--processes", 1), ("--burst", "--preload")):
            with self.subTest(options):
                self.queue.enqueue_many([[], ["overrun"], [], ["overrun"], [], []])
                said = self.work("--max-jobs", 4, *options).wait()
                self.assertEqual(self.states(), {"dead": 2, "done": 2, "ready": 2})
                self.assertEqual(said.count(STARTED), 2)
            Job.objects.all().delete()

    def test_timeouts_in_one_queue_do_not_starve_the_next(self):
        for options in ((), ("--preload",)):
            for name in "ab":
                Queue(name).enqueue_many([["queue", "overrun"]] * 2)
            worker = self.work("--burst", *options)
            # Each start gets its own deadline, because all of them take long on a busy machine.
            for starts in range(1, 5):
                self.wait_until_said(worker, STARTED, starts)
            worker.wait()
        self.assertEqual("".join(self.marks("queue")), "abab" * 2)

    def test_shutdown_timeout_does_not_apply_to_a_restart(self):
        self.queue.enqueue_many([["slow cache", "overrun"], []])
        self.work("--burst", "--shutdown-timeout", 0).wait()
        self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_script_that_changes_its_directory_is_restarted(self):
        script = self.scene / "manage.py"
        script.write_text("""import os
from django.core.management import execute_from_command_line
os.chdir(os.path.dirname(__file__))
execute_from_command_line()""")
        self.queue.enqueue_many([["overrun"], []])
        self.start("worker", os.path.relpath(script, ROOT), "nobroker_work", ACT, "--burst").wait()
        self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_restarts_do_not_extend_max_time(self):
        self.queue.enqueue_many([["overrun"]] * 500)
        self.work("--max-time", 3).wait()
        self.assertEqual(set(self.states()), {"dead", "ready"})

    def test_worker_that_was_told_to_stop_does_not_restart(self):
        self.queue.enqueue_many([["wait", "overrun"], []])
        worker = self.work()
        self.wait_for_mark("started")
        worker.send(signal.SIGTERM)
        self.wait_until_said(worker, "Waiting for 1 running job")
        self.mark("go")
        self.assertEqual(worker.wait().count(STARTED), 1)
        self.assertEqual(self.states(), {"dead": 1, "ready": 1})

    def test_stop_signal_before_the_restart_is_not_lost(self):
        self.queue.enqueue(["hanging atexit", "overrun"])
        worker = self.work()
        self.wait_until_said(worker, "ended:")
        worker.stop()

    @on_linux
    def test_stop_signal_during_the_restart_is_not_lost(self):
        self.queue.enqueue(["overrun"])
        worker = self.work()
        environment = Path(f"/proc/{worker.process.pid}/environ")
        self.wait_for(lambda: b"NOBROKER_WORKER_RESTART" in environment.read_bytes(), "a restart")
        worker.stop()

    def test_restarted_worker_waits_for_the_database(self):
        self.queue.enqueue_many([["wait", "overrun"], []])
        worker = self.work("--burst")
        self.wait_for_mark("started")
        with missing_table():
            self.mark("go")
            self.wait_until_said(worker, "Waiting for the database")
        worker.wait()
        self.assertEqual(self.states(), {"dead": 1, "done": 1})

    @on_linux
    def test_descendants_of_earlier_jobs_are_killed_and_leave_no_semaphores(self):
        for options in ((), ("--preload",)):
            with self.subTest(options):
                self.queue.enqueue_many([["helper", "pool", "atexit"], ["overrun"]])
                self.work("--burst", *options).wait()
                self.assertFalse(system.is_alive(int(self.marks("helper")[-1])))
                self.assertTrue(self.marks("semaphores"))
                self.assertEqual(list(filter(os.path.exists, self.marks("semaphores"))), [])
        self.assertEqual(len(self.marks("atexit")), 2)

    @on_linux
    def test_child_of_an_entrypoint_script_survives_restarts(self):
        entrypoint = f"""import os, sys
print("sidecar", os.posix_spawnp("sleep", ["sleep", "600"], os.environ), flush=True)
os.execv(sys.executable, [sys.executable, "-m", "django", "nobroker_work", "{ACT}", "--burst"])"""
        self.queue.enqueue_many([["overrun"]] * 2)
        pid = int(self.start("worker", "-c", entrypoint).wait().split()[1])
        self.addCleanup(os.kill, pid, signal.SIGKILL)
        self.assertEqual((self.states(), system.is_alive(pid)), ({"dead": 2}, True))

    def test_program_that_calls_the_command_is_neither_restarted_nor_ended(self):
        program = f"""import django, signal
from django.core.management import call_command, execute_from_command_line
django.setup()
print("began")
call_command("nobroker_work", "{ACT}", max_jobs=2)
execute_from_command_line(["manage.py", "nobroker_work", "{ACT}", "--burst"])
print("went on with", signal.getsignal(signal.SIGTERM).name)"""
        self.queue.enqueue_many([["overrun"], []] * 2)
        said = self.start("program", "-c", program).wait()
        self.assertEqual(self.states(), {"dead": 2, "done": 2})
        self.assertEqual(said.count("began"), 1)
        self.assertIn("went on with SIG_DFL", said)


@tag("any-database")
class StartupTests(ExitCase):
    """Once Django has loaded, a stop signal ends the command with code 0, and starts no job."""

    def assert_stops(self, when, *options):
        """Return the output of a worker that is stopped at that moment; see `starting`."""
        (self.scene / "when").write_text(when)
        Job.objects.all().delete()
        self.queue.enqueue(1)
        exits = len(self.marks("atexit"))
        said = self.work("--burst", *options, handler=STARTING).wait()
        self.assertNotIn(STARTED, said)
        self.assertEqual(self.states(), {"ready": 1})
        self.assertEqual(len(self.marks("atexit")), exits + 1)
        return said

    def test_stop_signal_while_a_handler_is_imported_starts_no_job(self):
        self.nobroker = {"HANDLER": "tests.concurrency.programs.opening.read_certificate"}
        self.mark("slow")
        self.queue.enqueue(1)
        for options in ((), ("--preload",)):
            worker = self.worker(None, *options)
            self.wait_for_mark("importing", len(self.programs))
            worker.stop()
        self.assertEqual(self.states(), {"ready": 1})

    def test_stop_signal_that_becomes_another_error_is_no_failure(self):
        for when in ("import", "connection"):
            for options in ((), ("--processes", 1), ("--preload",)):
                with self.subTest(when, options=options):
                    self.assertNotIn("driver", self.assert_stops(when, *options))

    def test_stop_signal_in_a_finalizer_is_not_lost(self):
        for options in ((), ("--preload",)):
            with self.subTest(options):
                self.assert_stops("finalizer", *options)

    def test_stop_signal_in_a_finalizer_ends_the_wait_for_the_database(self):
        with missing_table():
            self.assert_stops("finalizer", "--wait", 600)

    def test_stop_signal_during_a_fork_runs_nothing_of_the_parent(self):
        self.assertEqual(self.assert_stops("fork", "--preload"), "")

    def test_stop_signal_ends_a_program_that_calls_the_command(self):
        program = f"""from django.core.management import execute_from_command_line
execute_from_command_line(["manage.py", "nobroker_work", "{STARTING}", "--burst"])
print("went on")"""
        for when in ("connection", "finalizer"):
            with self.subTest(when):
                (self.scene / "when").write_text(when)
                self.assertNotIn("went on", self.start("program", "-c", program).wait())

    def test_exit_after_a_pending_stop_signal_has_a_time_limit(self):
        # As after a restart in place, in a project that starts a thread.
        script = self.scene / "manage.py"
        script.write_text("""import os, signal, threading
from django.core.management import execute_from_command_line
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getpid(), signal.SIGTERM)
threading.Thread(target=threading.Event().wait, name="refresh").start()
execute_from_command_line()""")
        said = self.start("worker", script, "nobroker_work", ACT).wait()
        self.assertIn("these threads: refresh", said)
        self.assertNotIn(STARTED, said)


@tag("any-database")
class ExitTests(ExitCase):
    def test_thread_of_a_job_does_not_prevent_the_exit_or_atexit_functions(self):
        workers = []
        for options in ((), ("--preload",)):
            self.queue.enqueue(["thread", "atexit"])
            workers.append(self.work("--burst", *options))
            self.wait_until_said(workers[-1], "ended:")
        for worker in workers:
            self.assertIn("these threads: refresh", worker.wait())
        self.assertEqual(len(self.marks("atexit")), 2)

    def test_atexit_function_that_hangs_does_not_prevent_the_exit(self):
        self.queue.enqueue(["hanging atexit"])
        self.work("--burst").wait()
        self.assertEqual(self.states(), {"done": 1})

    def test_job_that_ignores_its_limit_ends_the_worker_beside_a_task_to_import(self):
        worker = self.work()
        # Quick jobs make the worker prefetch.
        ignore_limit.enqueue_many([((False,), {})] * 30)
        self.wait_for_states(done=30)
        with transaction.atomic():
            ignore_limit.enqueue(True)
            add.enqueue(1, 2)
        worker.wait(code=6)
        self.assertEqual(self.states(), {"done": 30, "dead": 1, "ready": 1})
        self.assertEqual(Attempt.objects.get().error_class, "django_nobroker.exceptions.JobTimeout")

    def test_forked_worker_runs_its_own_finalizers_and_not_its_parents(self):
        self.queue.enqueue_many([1, 2, 3])
        handler = "tests.concurrency.programs.opening:read_certificate"
        parent = self.work("--preload", "--max-jobs", 1, handler=handler)
        self.wait_for_states(done=3)
        # Python prints the exit of a process that is stopped in a finalizer during start-up.
        self.wait_until_said(parent, STARTED, times=3 + 1)
        parent.stop()
        self.assertEqual(len(self.marks("child's atexit")), 3)
        self.assertEqual(len(self.marks("parent's atexit")), 1)
        self.assert_calm()

    def test_preload_warns_of_what_the_workers_would_share_or_lack(self):
        self.mark("careless")
        handler = "tests.concurrency.programs.opening:read_certificate"
        said = self.work("--preload", "--burst", handler=handler).wait()
        self.assertIn(f"connections to 127.0.0.1:{self.marks('port')[0]}. ", said)
        self.assertIn("a ProcessPoolExecutor", said)
        self.assertIn("worker processes: refresher. ", said)
