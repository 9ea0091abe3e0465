"""Progress and fairness over random histories, judged from the job table alone.

GATES_SEEDS sets the number of histories.
"""

import random
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

from django.test import TestCase, tag

from django_nobroker import Job, Limit, Queue, QueueError, Rate, Unique, transitions
from django_nobroker.models import KeyControl, QueueControl, Ticket
from tests.support.work import Quiet

from .base import HOUR, admit, elapse, seeds

QUEUES = ("first", "second")
# Delays and the windows of rates last one tick, and expiries one or two.
TICK = 2 * HOUR
COUNTS = {"limit:a": 1, "limit:b": 2, "limit:c": 1, "rate:a": 2, "rate:b": 3}


def options_for(gates):
    keys = [(*gate.partition(":"), COUNTS[gate]) for gate in gates]
    limits = [Limit(count, key) for kind, _, key, count in keys if kind == "limit"]
    rates = [Rate(count, HOUR, key) for kind, _, key, count in keys if kind == "rate"]
    return {"limit": limits, "rate": rates}


class HistoryTestCase(Quiet, TestCase):
    def for_each_seed(self, history):
        for seed in seeds():
            with self.subTest(seed=seed):
                for model in (Job, Ticket, KeyControl, QueueControl):
                    model.objects.all().delete()
                self.random, self.paused, self.ticks = random.Random(seed), set(), 0
                history()

    def random_options(self):
        delay, expires = self.random.choice([(0, None), (0, None), (0, 1), (1, None), (1, 3)])
        return {
            "priority": self.random.choice([0, 0, 5]),
            "delay": delay * HOUR,
            "expires": expires and expires * HOUR,
        }

    def toggle_queue(self):
        queue = self.random.choice(QUEUES)
        (transitions.resume if queue in self.paused else transitions.pause)("default", queue)
        self.paused ^= {queue}

    def tick(self):
        elapse(TICK)
        self.ticks += 1

    def lease(self, queue, count=1):
        admit()
        return Queue(queue).lease(count)


class ProgressTests(HistoryTestCase):
    @tag("exhaustive")
    def test_free_slot_never_waits_beside_a_job_that_could_use_it(self):
        self.for_each_seed(self.history)

    def history(self):
        self.running, self.starts, self.counts = [], Counter(), dict(COUNTS)
        steps = [self.add, self.add, self.claim, self.claim, self.settle, self.settle]
        steps += [self.toggle_queue, self.toggle_key, self.resize, self.tick]
        for step in self.random.choices(steps, k=50):
            step()
            admit()
            self.check()
        self.assert_all_jobs_end()

    def add(self):
        gates = self.random.sample(sorted(COUNTS), self.random.randint(1, 3))
        queue, count = Queue(self.random.choice(QUEUES)), self.random.randint(1, 4)
        queue.enqueue_many([gates] * count, **options_for(gates), **self.random_options())

    def claim(self):
        for job in self.lease(self.random.choice(QUEUES), 3):
            used = self.used(admitted=False)
            self.running.append(job)
            self.starts.update(job.payload)
            for gate in job.payload:
                self.assertNotIn(gate, self.paused)
                self.assertLess(used[gate], self.counts[gate], f"{gate} is exceeded")

    def settle(self):
        if self.running:
            job = self.running.pop(self.random.randrange(len(self.running)))
            # A failed attempt counts towards a rate from its end, which must be in the same tick.
            if self.random.random() < 0.2 and not getattr(job, "is_old", False):
                Queue(job.queue).nack(job, delay=HOUR)
            else:
                Queue(job.queue).ack(job)

    def toggle_key(self):
        gate = self.random.choice(sorted(COUNTS))
        with suppress(QueueError):
            change = transitions.resume_key if gate in self.paused else transitions.pause_key
            change("default", gate)
            self.paused ^= {gate}

    def resize(self):
        gate, count = self.random.choice(sorted(COUNTS)), self.random.choice([None, 1, 4])
        with suppress(QueueError):
            transitions.resize_key("default", gate, count)
            self.counts[gate] = count or COUNTS[gate]

    def tick(self):
        super().tick()
        self.starts.clear()
        for job in self.running:
            job.is_old = True

    def can_start(self, job):
        return self.paused.isdisjoint([job.queue, *job.payload])

    def used(self, admitted=True):
        running = Counter(gate for job in self.running for gate in job.payload)
        used = Counter({g: (running if "limit" in g else self.starts)[g] for g in COUNTS})
        for job in filter(self.can_start, Job.objects.due() if admitted else ()):
            used.update(job.payload)
        return used

    def check(self):
        used = self.used()
        blocked = [job for job in Job.objects.blocked() if self.can_start(job)]
        # The one exception: a job that was overtaken at a gate keeps that slot the next time.
        kept = Ticket.objects.filter(mode="overtaken", state="holding")
        for job in blocked:
            if not Job.objects.delayed().filter(pk=job.pk).exists():
                others = Counter(kept.exclude(job=job.pk).values_list("gate", flat=True))
                is_full = [used[g] + others[g] >= self.counts[g] for g in job.payload]
                self.assertTrue(any(is_full), f"{job} could use {job.payload}, with {used} in use")

    def assert_all_jobs_end(self):
        for name in self.paused:
            (transitions.resume if name in QUEUES else transitions.resume_key)("default", name)
        idle = 0
        while idle < 2:
            for job in self.running:
                Queue(job.queue).ack(job)
            self.tick()
            self.running = [job for queue in QUEUES for job in self.lease(queue, 9)]
            idle = 0 if self.running else idle + 1
        self.assertFalse(Job.objects.filter(state="ready"))


class FairnessTests(HistoryTestCase):
    @tag("exhaustive")
    def test_first_job_of_a_new_key_is_overtaken_a_bounded_number_of_times(self):
        self.for_each_seed(self.history)

    def history(self):
        share, shared = self.random.randint(1, 2), self.random.randint(1, 3)
        narrow, wide = Limit(share, key="shop:{payload}"), Limit(shared, key="erp")
        rate = Rate(shared, per=HOUR, key="erp")
        gates = self.random.choice(
            [
                {"limit": narrow, "rate": rate},
                {"limit": [wide, narrow]},
                {"limit": [narrow, wide], "rate": rate},
                {"limit": wide, "rate": Rate(share, per=HOUR, key="shop:{payload}")},
            ]
        )
        queue, big = Queue(QUEUES[0]), self.random.randint(1, 2)
        for shop in range(big):
            backlog = [shop] * self.random.randint(30, 200)
            queue.enqueue_many(backlog, expires=self.random.choice([None, 999 * HOUR]), **gates)
        for _ in range(self.random.randrange(3)):
            self.run_one(queue)
        queue.enqueue("new", **gates)
        # Those that are admitted, and each other shop's share of the line.
        for _ in range(shared + 2 * big * share + 1):
            if self.run_one(queue) == "new":
                return
        self.fail(f"The new shop is still waiting, with {gates}.")

    def run_one(self, queue):
        [job] = self.lease(queue.name)
        queue.ack(job)
        self.tick()
        return job.payload


class UniqueTests(HistoryTestCase):
    @tag("exhaustive")
    def test_every_request_is_followed_by_a_run_unless_it_expired_or_was_cancelled(self):
        self.for_each_seed(self.history)

    def history(self):
        self.requests = []
        steps = [self.request] * 4 + [self.run_all, self.run_all, self.tick]
        for step in self.random.choices([*steps, self.toggle_queue, self.cancel], k=50):
            step()
            admit()

    def request(self):
        queue, options = self.random.choice(QUEUES), self.random_options()
        unique = Unique("key", until=self.random.choice(["started", "finished"]))
        gates = options_for(self.random.sample(["limit:a", "limit:b"], self.random.randrange(3)))
        job = Queue(queue).enqueue("work", unique=unique, **gates, **options)
        due = self.ticks + bool(options["delay"])
        end = self.ticks + (options["expires"] or 999 * HOUR) / TICK
        self.requests.append(SimpleNamespace(job=job, queue=queue, due=due, end=end))

    def cancel(self):
        for job in Job.objects.filter(state="ready").order_by("pk")[:1]:
            self.requests = [one for one in self.requests if self.survivor(one) != job]
            Queue(job.queue).cancel(id=job.id)

    def survivor(self, request):
        return Job.objects.get(pk=request.job.pk).survivor()

    def lease_all(self):
        return [job for queue in QUEUES for job in self.lease(queue)]

    def run_all(self):
        # A claim that cancels an expired holder is empty, and the next one gets its successor.
        while jobs := self.lease_all() or self.lease_all():
            [job] = jobs
            Queue(job.queue).ack(job)
            self.requests = [one for one in self.requests if one.queue != job.queue]
        for request in self.requests:
            if request.queue not in self.paused:
                self.assertFalse(request.due <= self.ticks < request.end, f"{request} did not run")
