"""Every death enqueues exactly one on_dead job, with real workers."""

from collections import Counter

from django_nobroker import Job

from .programs.dying import die
from .stage import QUICK, ProcessTestCase


class OnDeadTests(ProcessTestCase):
    def enqueue(self, how):
        die.get_backend().enqueue_many(die, [([how], {})] * 50)
        self.queue.enqueue_many([how] * 50, max_attempts=1)

    def work(self, **settings):
        command = (
            "nobroker_work",
            "tests.concurrency.programs.dying:handler",
            "-q",
            "work",
            "-c",
            100,
        )
        return self.start("worker", "-m", "django", *command, nobroker=settings)

    def test_hook_runs_once_after_exceptions_timeouts_and_kills(self):
        self.enqueue("raise")
        worker = self.work()
        self.wait_for_states(dead=100, ready=100)
        self.stop_all([worker])
        self.enqueue("hang")
        worker = self.work(TIMEOUT=0.2)
        self.wait_for_states(dead=200, ready=200)
        self.stop_all([worker])
        self.enqueue("hang")
        worker = self.work(**QUICK)
        self.wait_for_states(dead=200, ready=200, leased=100)
        worker.kill()
        # Two workers compete to reap, and neither knows the handler.
        reapers = [self.worker(), self.worker()]
        self.wait_for_states(dead=300, done=300)
        self.stop_all(reapers)
        dead = self.queue.dlq()
        causes = Counter(job.error_class.rpartition(".")[2] for job in dead)
        self.assertEqual(causes, {"ValueError": 100, "JobTimeout": 100, "LeaseLost": 100})
        hooked = [job.payload["args"][0] for job in Job.objects.filter(queue="hooks")]
        self.assertCountEqual(hooked, [job.id for job in dead])
