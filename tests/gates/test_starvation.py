"""Busy workers, priorities and ordered lists of queues: a job that is next keeps its keys.

GATES_SEEDS sets the number of histories.
"""

import random

from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue, Rate, Unique
from django_nobroker.models import KeyControl, Ticket, WorkerProcess
from tests.support.preparing import also_prepared

from .base import admit, rows, seeds
from .simulation import TICK, SimulationMixin

KEYS = {"one": Limit(1, "one"), "two": Limit(2, "two"), "rate": Rate(2, 2 * TICK, "rate")}
LONG = 5 * TICK


def enqueue(queue, keys=(), *, count=1, seconds=0, priority=0):
    gates = [KEYS[key] for key in keys if key in KEYS]
    return Queue(queue).enqueue_many(
        [{"keys": list(keys), "seconds": seconds}] * count,
        priority=priority,
        limit=[one for one in gates if isinstance(one, Limit)],
        rate=[one for one in gates if isinstance(one, Rate)],
        unique=Unique("key") if "unique" in keys else None,
    )


@also_prepared
class BusyQueueTests(SimulationMixin, TestCase):
    def starts(self, queue, count, *, ticks=100):
        """Run until `count` more jobs of a queue have started; return them."""
        before = len(self.started)
        for _ in range(ticks):
            self.tick()
            if len(found := [job for job in self.started[before:] if job.queue == queue]) == count:
                break
        self.assertEqual(len(found), count, f"Too few jobs started in queue {queue}.")
        return found

    @tag("exhaustive")
    def test_urgent_job_of_a_busy_queue_is_its_next_to_start(self):
        enqueue("small", ["rate"], count=100)
        enqueue("reports", count=9, seconds=LONG)
        self.add_worker("small")
        self.add_worker("reports")
        self.starts("reports", 1)
        urgent = enqueue("reports", ["rate"], priority=50)
        self.assertEqual(self.starts("reports", 1), urgent)

    @tag("exhaustive")
    def test_urgent_job_is_next_even_after_another_job_of_its_queue_has_given_way(self):
        enqueue("reports", count=9, seconds=LONG)
        enqueue("reports", ["one"])
        self.add_worker("small")
        self.add_worker("reports")
        self.tick()
        enqueue("small", ["one"], count=100)
        self.starts("small", 1, ticks=4)
        self.starts("reports", 1)
        urgent = enqueue("reports", ["one"], priority=50)
        self.assertEqual(self.starts("reports", 1), urgent)

    @tag("exhaustive")
    def test_job_that_has_given_way_starts_at_its_place_in_its_queue(self):
        before = enqueue("reports", count=2, seconds=LONG)
        limited = enqueue("reports", ["one"])
        admit()
        self.add_worker("small")
        self.add_worker("reports")
        self.tick()
        enqueue("reports", count=9, seconds=LONG)
        enqueue("small", ["one"], count=100)
        self.starts("small", 1, ticks=3)
        self.assertEqual(self.starts("reports", 2), [before[1], *limited])

    @tag("exhaustive")
    def test_next_job_keeps_its_keys_while_its_worker_is_busy_in_another_queue(self):
        enqueue("low", count=9, seconds=4 * LONG)
        self.add_worker("high", "low")
        self.add_worker("small")
        for keys in (["one"], ["rate"], ["unique"], ["one", "rate"]):
            with self.subTest(keys):
                self.starts("low", 1)
                first = enqueue("high", keys, priority=1)
                enqueue("high")
                self.tick()
                enqueue("small", keys, count=50, priority=1)
                self.assertEqual(self.starts("high", 1), first)
                Queue("small").purge()

    @tag("exhaustive", "locks")
    def test_job_that_would_be_next_gets_the_key_from_the_backlog_of_its_busy_worker(self):
        enqueue("bulk", count=99, seconds=TICK)
        self.add_worker("urgent", "bulk")
        for keys in (["one"], ["rate"], ["unique"]):
            with self.subTest(keys):
                enqueue("bulk", keys, count=2)
                self.tick()
                urgent = enqueue("urgent", keys)
                self.assertEqual(self.starts("urgent", 1, ticks=5), urgent)

    @tag("exhaustive")
    def test_no_slot_goes_to_a_queue_whose_worker_is_busy_too(self):
        for queue in ("first", "second"):
            enqueue(queue, count=9, seconds=LONG)
            self.add_worker(queue)
        holder = enqueue("first", ["one"])
        enqueue("second", ["one"])
        self.starts("first", 3)
        self.assertEqual([*Job.objects.due().filter(gated=True)], holder)

    def test_free_worker_gets_the_slot_before_another_busy_queue(self):
        for queue in ("first", "second"):
            enqueue(queue, count=9, seconds=LONG)
            enqueue(queue, ["one"], count=9)
            self.add_worker(queue)
        self.tick()
        enqueue("small", ["one"], count=3)
        self.add_worker("small")
        self.starts("small", 3, ticks=5)

    @tag("lengthy")
    def test_busy_worker_gets_the_slot_of_queues_without_a_worker(self):
        for number in range(20):
            enqueue(f"unserved-{number}", ["one"])
        enqueue("reports", count=9, seconds=LONG)
        waiter = enqueue("reports", ["one"])
        self.add_worker("reports")
        self.starts("reports", 2)
        self.assertEqual([*Job.objects.due().filter(gated=True)], waiter)

    @tag("exhaustive")
    def test_queue_without_a_handler_holds_no_key(self):
        enqueue("unhandled", ["one"], count=3)
        enqueue("small", ["one"], count=5)
        self.add_worker("unhandled", handler=None)
        self.add_worker("small")
        self.starts("small", 5, ticks=8)

    @tag("exhaustive")
    def test_queue_behind_the_backlog_of_an_earlier_one_holds_no_key_until_it_ends(self):
        enqueue("high", count=4, seconds=LONG)
        holder = enqueue("low", ["one"], priority=1)
        enqueue("low", count=3)
        self.add_worker("high", "low")
        self.add_worker("small")
        self.tick()
        enqueue("small", ["one"], count=100, priority=1)
        self.starts("small", 1, ticks=8)
        self.assertEqual(self.starts("low", 1), holder)

    @tag("exhaustive", "locks")
    def test_queue_that_takes_turns_keeps_its_key(self):
        enqueue("high", count=9, seconds=LONG)
        enqueue("middle", count=9, seconds=LONG)
        holder = enqueue("low", ["one"], priority=1)
        self.add_worker("high", "middle", "low", round_robin=True)
        self.add_worker("small")
        self.tick()
        enqueue("small", ["one"], priority=1)
        self.starts("low", 1)
        self.assertEqual([job for job in self.started if job.gated][:1], holder)


@tag("exhaustive")
class PropertyTests(SimulationMixin, TestCase):
    """Checks each poll against the job table as it was before."""

    QUEUES = ("first", "second", "third")
    # A worker passes over a queue after claiming only from earlier ones for this long. The queue
    # then counts as unserved, for up to the second time.
    PASSED_OVER_AFTER, PASSED_OVER_FOR = 10, 30

    @tag("exhaustive")
    def test_no_starvation(self):
        for seed in seeds():
            with self.subTest(seed=seed):
                for model in (Job, Ticket, KeyControl, WorkerProcess):
                    model.objects.all().delete()
                self.random, self.workers = random.Random(seed), []
                # By worker and queue: since when it has claimed only from earlier queues. By queue:
                # until when it is passed over.
                self.skipped_since, self.unserved_until = {}, {}
                # By worker: how many of its polls in a row each job has kept it waiting.
                self.idle_polls = {}
                self.history(has_backlog=seed % 2 == 0)

    def test_no_starvation_beside_a_worker_on_long_jobs(self):
        self.skipped_since, self.unserved_until, self.idle_polls = {}, {}, {}
        self.add_worker("urgent", "reports")
        self.add_worker("bulk")
        enqueue("reports", count=4, seconds=2 * LONG)
        enqueue("bulk", count=60, seconds=TICK)
        enqueue("bulk", ["one"])
        self.tick()
        [urgent] = enqueue("urgent", ["one"])
        for _ in range(10):
            self.tick()
        self.assertIn(urgent, self.started)

    def history(self, has_backlog):
        for _ in range(self.random.randint(2, 3)):
            queues = self.random.sample(self.QUEUES, self.random.choice([1, 1, 2]))
            if has_backlog:
                # Every worker falls back to the backlog, so none is ever free.
                queues.append("bulk")
            self.add_worker(*queues, round_robin=self.random.random() < 0.2)
        lists = self.random.sample([["one"], ["two"], ["rate"], ["unique"], ["one", "rate"]], 2)
        busy = self.random.sample(self.QUEUES, 2)
        if has_backlog:
            enqueue("bulk", count=60, seconds=TICK)
            for keys in lists:
                enqueue("bulk", keys, count=2)
        for _ in range(20):
            queue, priority = self.random.choice(self.QUEUES), self.random.choice([0, 0, 5])
            if queue in busy and self.random.random() < 0.5:
                enqueue(queue, count=2, seconds=self.random.choice([TICK, LONG, 2 * LONG]))
            else:
                keys, count = self.random.choice(lists), self.random.randint(1, 3)
                enqueue(queue, keys, count=count, priority=priority)
            self.tick()

    def poll(self, worker):
        # In the order in which workers claim those that are due.
        before = list(Job.objects.filter(state="ready").order_by("-priority", "available_at", "id"))
        entitled = [job for job in before if self.is_next(job, before) and is_first(job, before)]
        is_in_job = worker.running is not None and self.now < worker.ends_at
        if job := super().poll(worker):
            self.note_start(worker, job)
        blocked = set(Job.objects.blocked().values_list("pk", flat=True))
        admitted = [job for job in before if job.is_blocked and job.id not in blocked]
        for job in entitled:
            if job.id in blocked and job.payload["keys"]:
                self.assertTrue(job.is_blocked, f"{job} lost {job.payload} while it was next.")
                rivals = [one for one in admitted if one.payload["keys"] == job.payload["keys"]]
                self.assertFalse(has_one_slot(job) and rivals, f"{rivals} overtook {job}.")
        self.check_idle_keys(worker, before, has_claimed=not is_in_job)

    def is_next(self, job, jobs):
        """Return whether a job is next in a served queue, or would be if it were admitted."""
        if self.now <= self.unserved_until.get(job.queue, -1):
            return False
        due = [one for one in jobs if one.queue == job.queue and not one.is_blocked]
        is_served = any(worker.options.serves(job.queue) for worker in self.workers)
        return is_served and (not due or due[0] is job or due[0].priority < job.priority)

    def note_start(self, worker, job):
        for queue in worker.options.served.named:
            if worker.options.rank(queue) <= worker.options.rank(job.queue):
                self.skipped_since.pop((worker, queue), None)
            else:
                since = self.skipped_since.setdefault((worker, queue), self.now)
                if self.now - since >= self.PASSED_OVER_AFTER:
                    self.unserved_until[queue] = worker.ends_at + self.PASSED_OVER_FOR + 2 * TICK

    def check_idle_keys(self, worker, jobs, *, has_claimed):
        """A job that isn't next soon gives way to a waiter that is, or that has a free worker.

        The polls during a long job count too, so the key is due at the claim that follows it.
        """
        waiters = [one for one in jobs if one.is_blocked and worker.options.serves(one.queue)]
        if worker.running is not None:
            backlogs = {one.queue for one in jobs if not one.is_blocked}
            waiters = [one for one in waiters if one.queue not in backlogs]
            waiters = [one for one in waiters if self.is_next(one, jobs)]
        wanted = [one.payload["keys"] for one in waiters if has_one_slot(one)]
        last, self.idle_polls[worker] = self.idle_polls.get(worker, {}), {}
        for job in jobs:
            if not job.is_blocked and job.payload["keys"] in wanted and not self.is_next(job, jobs):
                polls = self.idle_polls[worker][job.id] = last.get(job.id, 0) + 1
                is_kept = has_claimed and rows(job).due().exists()
                if is_kept and self.now > self.unserved_until.get(job.queue, -1):
                    self.assertLess(polls, 5, f"{job} keeps {job.payload} from a waiter.")


def has_one_slot(job):
    return len(job.payload["keys"]) == 1 and job.payload["keys"] != ["unique"]


def is_first(job, jobs):
    """Return whether no waiting job comes before this one at any of its keys."""
    rivals = [one for one in jobs if {*one.payload["keys"]} & {*job.payload["keys"]}]
    if job.is_blocked:
        return job is min(rivals, key=lambda one: (-one.priority, one.id), default=None)
    return all(one.priority <= job.priority for one in rivals)
