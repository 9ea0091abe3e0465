"""A lease holds as long as its holder lives, and ends by itself when it does not."""

import time

from django.db import IntegrityError, transaction
from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.models import Attempt

from .stage import QUICK, ProcessTestCase

HANDLERS = "tests.concurrency.programs.handlers"


class RenewalTests(ProcessTestCase):
    nobroker = QUICK | {
        "QUEUES": {
            name: {"HANDLER": f"{HANDLERS}.{name}"}
            for name in ("sleep", "sleep_async", "block_loop")
        }
    }

    def test_jobs_longer_than_their_lease_run_once(self):
        for name in self.nobroker["QUEUES"]:
            Queue(name).enqueue(name)
        workers = [self.worker(None, "-c", 3) for _ in range(2)]
        self.wait_for_states(done=3)
        self.stop_all(workers)
        self.assertCountEqual(self.marks("started"), self.nobroker["QUEUES"])
        self.assertEqual(Job.objects.filter(attempts=1).count(), 3)
        self.assertFalse(Attempt.objects.exists())


class RescueTests(ProcessTestCase):
    nobroker = QUICK | {"VISIBILITY_TIMEOUT": 1.0}

    @tag("smoke")
    def test_all_jobs_of_a_killed_worker_are_rescued_but_the_broken_one(self):
        keyed = self.queue.enqueue("keyed", job_id="key")
        self.queue.enqueue_many(["job"] * 20)
        worker = self.worker("hang", "-c", 21)
        self.wait_for_mark("started", 21)
        worker.kill()
        self.assertFalse(self.queue.enqueue("keyed again", job_id="key").created)
        with self.assertRaises(IntegrityError), transaction.atomic():
            Job.objects.create(queue="work", job_id="key", payload_text='"by hand"')
        broken = Job.objects.last()
        Job.objects.filter(id=broken.id).update(payload_text="{no json")
        other = self.worker("note")
        self.wait_for_states(done=20, dead=1)
        other.stop()
        self.assertEqual(self.marks("done").count("keyed"), 1)
        self.assertEqual(Job.objects.get(id=keyed.id).state, "done")
        self.assertEqual(Job.objects.get(state="dead").id, broken.id)
        self.assertIn("payload", Job.objects.get(id=broken.id).last_error)

    def test_unanswered_lease_costs_no_attempt(self):
        self.queue.enqueue("job")
        worker = self.start(
            "worker",
            "-m",
            "tests.concurrency.programs.sabotage",
            "lose_first_claim",
            f"{HANDLERS}:note",
        )
        self.wait_for_states(done=1)
        worker.stop()
        self.assertEqual(Job.objects.get().attempts, 1)
        self.assertEqual(self.marks("done"), ["job"])

    def test_failed_completion_is_retried(self):
        self.queue.enqueue("job")
        worker = self.start("worker", "-m", "tests.concurrency.programs.sabotage", "lose_settling",
                            f"{HANDLERS}:note")  # fmt: skip
        self.wait_for_states(done=1)
        worker.stop()

    def test_a_dead_loop_ends_the_process(self):
        self.queue.enqueue("job")
        worker = self.start("worker", "-m", "tests.concurrency.programs.sabotage", "die_claiming",
                            f"{HANDLERS}:note")  # fmt: skip
        self.wait_for(lambda: worker.has_ended, "the end of the worker")
        self.assertNotEqual(worker.process.returncode, 0)
        self.assertIn("Unforeseen", worker.said)


@tag("any-database")
class OrderTests(ProcessTestCase):
    def test_the_first_queue_comes_first_whenever_it_has_a_job(self):
        high, low = Queue("high"), Queue("low")
        worker = self.worker("hang", "-q", "high,low")
        self.wait_until_said(worker, "Ctrl-C stops it")
        low.enqueue("low-1")
        self.wait_for_mark("started")
        low.enqueue("low-2")
        high.enqueue("high")
        # What a worker knows of its queues may be a second old on a slow machine.
        time.sleep(1.1)
        self.mark("go")
        self.wait_for_states(done=3)
        worker.stop()
        self.assertEqual(self.marks("started"), ["low-1", "high", "low-2"])
