"""The quickstart, with the command in a process of its own and the settings of a new project."""

import os
import re
import shlex
import signal
from datetime import datetime, timedelta
from unittest import skipUnless

from django.core.management import call_command
from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.models import Attempt
from django_nobroker.tasks import SUPPORTED
from django_nobroker.worker.runtime import system
from tests.docs.pages import page
from tests.support.processes import environment

from .stage import ProcessTestCase, Program

TAGS = ["crashes"]

# SQLite keeps milliseconds.
GRAIN = timedelta(milliseconds=2)


class QuickstartTests(ProcessTestCase):
    nobroker = {}
    forks = False

    @tag("smoke")
    def test_two_jobs_are_handled_in_another_process(self):
        queue = Queue("emails")
        queue.enqueue("ann")
        queue.enqueue("bob")
        self.assertEqual(
            str(queue.stats()),
            "QueueStats(ready=2, delayed=0, leased=0, done=0, dead=0, cancelled=0, total=2)",
        )
        worker = self.worker("note", "--idle-timeout", 1)
        worker.wait()
        self.assertEqual(self.marks("done"), ["ann", "bob"])
        self.assertEqual(queue.stats().done, 2)
        self.assert_calm()

    def test_failing_job_is_retried_until_dead_and_can_be_requeued(self):
        queue = Queue(max_attempts=3)
        job = queue.enqueue({"to": "ann"})
        self.worker("fail", "--idle-timeout", 1).wait()
        [dead] = queue.dlq()
        self.assertEqual((dead.id, dead.attempts), (job.id, 3))
        self.assertIn("it never works", dead.last_error)
        self.assert_backed_off()
        self.assertEqual(queue.requeue_dead(), 1)
        again = queue.get(id=job.id)
        self.assertEqual((again.state, again.attempts), ("ready", 0))

    def assert_backed_off(self):
        """Assert that the retries were due 0.5 to 1 s, then 1 to 2 s after the failures."""
        attempts = list(Attempt.objects.order_by("number"))
        self.assertEqual([attempt.number for attempt in attempts], [1, 2, 3])
        due = [datetime.fromisoformat(text) for text in self.marks("due")]
        for number, (least, most) in enumerate([(0.5, 1.0), (1.0, 2.0)]):
            failed = attempts[number]
            # The retry was written between the start and the end of the failed attempt.
            self.assertGreaterEqual(
                due[number + 1] + GRAIN, failed.started_at + timedelta(seconds=least)
            )
            self.assertLessEqual(due[number + 1], failed.ended_at + timedelta(seconds=most) + GRAIN)
            self.assertGreaterEqual(attempts[number + 1].started_at + GRAIN, due[number + 1])


SLOW_MAIL = """
import time

from django.conf import settings
from django.core.mail.backends import console


class EmailBackend(console.EmailBackend):
    def send_messages(self, messages):
        (settings.BASE_DIR / "sending").write_text("yes")
        while not (settings.BASE_DIR / "go").exists():
            time.sleep(0.02)
        return super().send_messages(messages)
"""
USE_SLOW_MAIL = """
if "MAILERS" in globals():
    MAILERS = {"default": {"BACKEND": "mysite.mail.EmailBackend"}}
else:
    EMAIL_BACKEND = "mysite.mail.EmailBackend"
"""
SIGN_UP = """
from django.test import RequestFactory
from mysite.views import sign_up

sign_up(RequestFactory().post("/", {"name": "ann", "email": "ann@example.org"}))
"""
PRINT_JOBS = """
from django_nobroker import Job

print(list(Job.objects.values_list("state", "attempts")))
"""


@tag("any-database")
@skipUnless(SUPPORTED, "needs Django's task framework")
@skipUnless(os.path.exists("/proc/self/task"), "finds the worker's processes in /proc")
class ProcfileTests(ProcessTestCase):
    """The README's code in a new project on SQLite, run by the hosting guide's Procfile."""

    def setUp(self):
        super().setUp()
        call_command("startproject", "mysite", self.scene)
        sqlite = page("docs/how-to/sqlite.md").of("python")[0]
        self.append("mysite.settings", sqlite.text + USE_SLOW_MAIL)
        self.append("mysite.mail", SLOW_MAIL)
        for block in page("README.md").of("python"):
            self.append(block.file, block.text)
        texts = [block.text for block in page("docs/how-to/hosting.md").blocks]
        [procfile] = [text for text in texts if text.startswith("# Procfile")]
        self.procfile = dict(re.findall(r"^(\w+): python manage\.py (.*)", procfile, re.MULTILINE))

    def append(self, module, text):
        with (self.scene / f"{module.replace('.', '/')}.py").open("a") as file:
            file.write(text)

    def manage(self, *args):
        env = environment() | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
        del env["PYTHONUNBUFFERED"]
        log = self.scene / f"{args[0]}-{len(self.programs)}.log"
        program = Program(log, self.scene / "manage.py", *args, env=env, is_forked=False)
        self.programs.append(program)
        return program

    def test_worker_waits_for_migrate_and_finishes_its_job_when_every_process_gets_sigterm(self):
        worker = self.manage(*shlex.split(self.procfile["worker"]))
        self.wait_until_said(worker, "Waiting for the database")
        self.manage(*shlex.split(self.procfile["release"])).wait()
        self.wait_for(lambda: worker.said.count("Ctrl-C stops it") == 2, "both workers started")
        self.manage("shell", "-c", SIGN_UP).wait()
        self.wait_for_mark("sending")
        processes = system.trees([worker.process.pid])
        self.assertEqual(len(processes), 3)
        for pid in sorted(processes, reverse=True):
            os.kill(pid, signal.SIGTERM)
        # A wrapper such as `uv run` passes its own signal on.
        worker.send(signal.SIGTERM)
        self.wait_for(lambda: "ended: " in worker.said, "the idle worker ended")
        self.mark("go")
        self.assertIn("To: ann@example.org", worker.wait())
        self.assertIn("[('done', 1)]", self.manage("shell", "-c", PRINT_JOBS).wait())


@tag("any-database")
class PollingTests(ProcessTestCase):
    """Nobody wakes these workers: they look again when the next job is due."""

    def test_a_worker_wakes_for_a_retry(self):
        self.queue.enqueue("job")
        self.worker("fail_first", "--poll-interval", 600)
        self.wait_for_states(done=1)

    def test_a_worker_wakes_for_a_delayed_job(self):
        self.queue.enqueue("job", delay=2.0)
        self.worker("note", "--poll-interval", 600)
        self.wait_for_states(done=1)

    def test_worker_polls_for_new_and_requeued_jobs(self):
        worker = self.worker("note")
        self.wait_until_said(worker, "serves")
        self.queue.enqueue("new")
        self.wait_for_states(done=1)
        dead = self.queue.enqueue("again", run_after=None)
        self.wait_for_states(done=2)
        Job.objects.filter(id=dead.id).update(state="dead")
        self.assertEqual(self.queue.requeue_dead(), 1)
        self.wait_for_mark("done", 3)
        self.wait_for_states(done=2)
        self.assert_calm()
