"""Two owners make random calls with equal keys, names and subjects.

Each call is refused, or does for its owner what it does when the other makes no calls.
"""

import os
import random
from collections import Counter
from dataclasses import dataclass, field

from django.db import connection
from django.test import TestCase, tag

from django_nobroker import Job, Queue, QueueError, Unique, schedule, send, unschedule
from django_nobroker.testing import advance, run_due
from django_nobroker.transitions import periodic
from tests.support.owners import Middleware, caller, current, in_production, using
from tests.support.rows import SELDOM
from tests.support.work import Quiet

SEEDS = int(os.environ.get("OWNERS_SEEDS", 3))
OWNERS = ("acme", "globex")
NAMES = ("a", "b")
HOUR = 3600
SCHEDULE = {"queue": "default", "every": SELDOM, "overlap": True}

queue = Queue()
# Each takes the number of the call, which is its job's payload, and a name that both owners use.
CALLS = {
    "plain": lambda n, name: queue.enqueue(n, subject=name),
    "delayed": lambda n, name: queue.enqueue(n, subject=name, delay=HOUR),
    "unique": lambda n, name: queue.enqueue(n, subject=name, unique=Unique(name)),
    "finished": lambda n, name: queue.enqueue(n, unique=Unique(f"f{name}", until="finished")),
    "debounce": lambda n, name: queue.enqueue(n, unique=Unique(f"d{name}", debounce=HOUR)),
    "job_id": lambda n, name: queue.enqueue(n, job_id=name),
    "schedule": lambda n, name: schedule(name, payload=n, **SCHEDULE),
    "unschedule": lambda n, name: unschedule(name),
}
# Only `tenant` guards these, because users who are owners share documents.
CHANGES = {
    "cancel": lambda n, name: Job.objects.about(name).cancel(),
    "delete": lambda n, name: Job.objects.filter(subject=name).delete()[0],
    "retry": lambda n, name: Job.objects.about(name).retry(),
    "rerun": lambda n, name: Job.objects.about(name).rerun(),
    "run_now": lambda n, name: Job.objects.about(name).run_now(),
    "send": lambda n, name: send(Job.objects.about(name), f"message {n}"),
}
EVENTS = ("work", "slots", "wait")


@dataclass
class Seen:
    """What a history has done, by the numbers of its calls."""

    refused: set = field(default_factory=set)
    returned: dict = field(default_factory=dict)
    # Pairs of a call and the owner that its job ran as.
    runs: Counter = field(default_factory=Counter)
    # The call whose job has done the work of each call, and so has its result.
    results: dict = field(default_factory=dict)

    def of(self, numbers):
        return {
            "refused": self.refused & numbers,
            "returned": {n: value for n, value in self.returned.items() if n in numbers},
            "runs": {run: count for run, count in self.runs.items() if run[0] in numbers},
            "results": {n: value for n, value in self.results.items() if n in numbers},
        }


def history(seed, kinds):
    """Return steps as (number, kind, owner, name). Events have no owner."""
    rng = random.Random(seed)
    steps = []
    for number in range(40):
        kind = rng.choice([*kinds, *EVENTS])
        owner = None if kind in EVENTS else rng.choice(OWNERS)
        steps.append((number, kind, owner, rng.choice(NAMES)))
    return [*steps, (40, "slots", None, ""), (41, "wait", None, "")]


def happen(event, key, seen):
    def handle(job):
        seen.runs[job.payload, current.get().get(key)] += 1

    if event == "slots":
        for name in NAMES:
            periodic.run_now("default", name)
    if event == "wait":
        # A debounce starts in a round.
        run_due("default", handle)
        advance(2 * HOUR)
    run_due("default", handle)


def play(steps, key):
    seen = Seen()
    jobs = {}
    # A worker refuses to run inside atomic().
    start = connection.savepoint()
    for number, kind, owner, name in steps:
        if owner is None:
            happen(kind, key, seen)
            continue
        try:
            with caller(**{key: owner}, user=number % 3, request=number):
                returned = (CALLS | CHANGES)[kind](number, name)
        except QueueError:
            seen.refused.add(number)
            continue
        if isinstance(returned, Job):
            jobs[number] = returned.pk
            returned = returned.payload
        seen.returned[number] = returned
    for number, pk in jobs.items():
        if job := Job.objects.filter(pk=pk).first():
            seen.results[number] = job.survivor().payload
    connection.savepoint_rollback(start)
    return seen


@tag("exhaustive", "locks")
@using(Middleware)
@in_production
class TwoOwnersTests(Quiet, TestCase):
    maxDiff = None

    def check(self, key, kinds):
        refusals = 0
        for seed in range(SEEDS):
            steps = history(seed, kinds)
            together = play(steps, key)
            refusals += len(together.refused)
            accepted = [step for step in steps if step[0] not in together.refused]
            for owner in OWNERS:
                own = [step for step in accepted if step[2] in (owner, None)]
                numbers = {step[0] for step in own}
                with self.subTest(seed=seed, owner=owner):
                    seen = together.of(numbers)
                    self.assertEqual(seen, play(own, key).of(numbers), steps)
                    self.assertEqual({ran_as for _, ran_as in seen["runs"]}, {owner})
        self.assertGreater(refusals, 0)

    def test_owners_under_another_key_do_not_affect_each_other(self):
        self.check("org", CALLS)

    def test_tenants_do_not_affect_each_other_through_subjects_either(self):
        self.check("tenant", CALLS | CHANGES)
