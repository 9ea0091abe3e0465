"""run_due(skip_delays=True)."""

from django.test import TestCase

from django_nobroker import Job, Queue, QueueError, Snooze, Unique, transitions
from django_nobroker.testing import run_due
from tests.support.work import Quiet, states


class SkipDelaysTests(Quiet, TestCase):
    def test_jobs_run_in_the_order_of_their_due_times(self):
        def handler(job):
            if job.payload == "sleeping":
                job.sleep("wait", 7200)
            if job.payload == "retrying" and job.attempts < 3:
                raise OSError
            order.append(job.payload)

        order = []
        Queue("a").enqueue("scheduled", delay=86400, priority=10)
        Queue("b").enqueue("sleeping")
        Queue("c").enqueue("debounced", unique=Unique("key", debounce=3600))
        Queue("d").enqueue("retrying")
        stats = run_due(handler=handler, skip_delays=True)
        self.assertEqual(order, ["retrying", "debounced", "sleeping", "scheduled"])
        self.assertEqual((stats.succeeded, stats.failed), (4, 2))

    def test_only_delays_of_matching_queues_are_skipped(self):
        jobs = [Queue(name).enqueue(None, delay=3600) for name in ("org-1", "other")]
        run_due("org-*", lambda job: None, skip_delays=True)
        self.assertEqual(states(*jobs), ["done", "ready"])
        self.assertFalse(Job.objects.due().exists())

    def test_failing_job_uses_all_its_attempts(self):
        Queue().enqueue(None, max_attempts=6)
        stats = run_due(handler=lambda job: 1 / 0, skip_delays=True)
        self.assertEqual((stats.failed, stats.dead), (6, 1))

    def test_other_queues_keep_their_delays(self):
        Queue("a").enqueue(None, delay=60)
        other = Queue("b").enqueue(None, delay=30)
        self.assertEqual(run_due("a", lambda job: None, skip_delays=True).succeeded, 1)
        self.assertEqual(list(Job.objects.delayed()), [other])

    def test_jobs_that_cannot_run_do_not_keep_it_running(self):
        transitions.pause("default", "paused")
        jobs = [Queue(name).enqueue(None, delay=60) for name in ("paused", "no-handler", "tasks")]
        Job.objects.filter(queue="tasks").update(task="no.such.task")
        run_due(skip_delays=True)
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_endless_delays_raise(self):
        def snooze(job):
            raise Snooze(60)

        for name, handler in [("a", snooze), ("b", lambda job: Queue("b").enqueue(1, delay=60))]:
            Queue(name).enqueue(None)
            with self.assertRaisesMessage(QueueError, "still delayed after 3 skipped delays"):
                run_due(name, handler, skip_delays=True, max_recursion=3)

    def test_many_scheduled_jobs_are_no_recursion(self):
        for minutes in range(1, 6):
            Queue().enqueue(None, delay=60 * minutes)
        stats = run_due(handler=lambda job: None, skip_delays=True, max_recursion=2)
        self.assertEqual(stats.succeeded, 5)
