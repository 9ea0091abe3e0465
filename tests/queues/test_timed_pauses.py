"""A queue's pause with an end."""

from datetime import timedelta
from io import StringIO

from django.core.management import call_command
from django.test import TestCase, tag

from django_nobroker import Queue, QueueError, transitions
from django_nobroker.db.clock import Now
from django_nobroker.models import QueueControl
from django_nobroker.testing import advance, run_due
from tests.concurrency.stage import ProcessTestCase
from tests.support.work import Background, states, worker


class TimedPauseTests(TestCase):
    def setUp(self):
        self.queue = Queue()
        self.job = self.queue.enqueue(None)

    def test_pause_ends_without_a_worker(self):
        self.assertTrue(self.queue.pause(timedelta(minutes=10)))
        advance(500)
        self.assertIsNone(self.queue.lease_one())
        advance(100)
        self.assertEqual(self.queue.lease_one(), self.job)
        self.assertFalse(self.queue.resume())

    def test_program_extends_a_pause_and_only_an_operator_shortens_it(self):
        self.queue.pause(60, by="ann")
        self.assertFalse(self.queue.pause(by="bob"))
        advance(3600)
        self.assertEqual(QueueControl.objects.get().paused_by, "ann")
        self.assertFalse(self.queue.pause(60))
        self.assertIsNone(QueueControl.objects.get().paused_until)
        transitions.pause("default", "default", 60)
        advance(60)
        self.assertTrue(self.queue.pause(by="bob"))
        self.assertEqual(QueueControl.objects.get().paused_by, "bob")

    def test_invalid_length_pauses_nothing(self):
        for seconds in (0, -1, "60", float("nan")):
            with self.subTest(seconds), self.assertRaisesMessage(QueueError, "length of a pause"):
                self.queue.pause(seconds)
        self.assertFalse(QueueControl.stored.exists())

    def test_only_the_rows_of_ended_pauses_are_deleted(self):
        for name, seconds in {"short": 60, "long": 600, "endless": None}.items():
            Queue(name).pause(seconds)
        advance(60)
        transitions.pauses.forget_ended("default")
        self.assertCountEqual(QueueControl.stored.in_bulk(), ["long", "endless"])

    @tag("lengthy")
    def test_skip_delays_ends_it(self):
        self.queue.pause(3600)
        run_due(handler=lambda job: None)
        self.assertEqual(states(self.job), ["ready"])
        run_due(handler=lambda job: None, skip_delays=True)
        self.assertEqual(states(self.job), ["done"])

    def test_command(self):
        said = StringIO()
        for seconds in ("600", "60"):
            call_command("nobroker", "pause", "default", "--for", seconds, stdout=said)
        self.assertRegex(said.getvalue(), r"Paused default for 10 min.*\n.*now ends in 1 min")
        advance(60)
        self.assertEqual(self.queue.lease_one(), self.job)


class WorkerTests(ProcessTestCase):
    def test_worker_continues_when_the_pause_ends(self):
        Queue().pause(3600)
        job, other = Queue().enqueue(None), Queue("other").enqueue(None)
        with Background(worker(lambda job: None, queues=["default", "other"], burst=False)):
            self.wait_for(lambda: states(other) == ["done"], "the other queue's job")
            self.assertEqual(states(job), ["ready"])
            QueueControl.objects.update(paused_until=Now())
            self.wait_for(lambda: states(job) == ["done"], "the paused queue's job")
