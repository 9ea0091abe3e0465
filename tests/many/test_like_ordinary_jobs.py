"""Random items with bad ones, outages, quotas and kills end as they do as ordinary jobs.

MANY_SEEDS and MANY_FIRST_SEED choose other scenes.
"""

import os
import random
from collections import Counter
from unittest import mock

from django.db.models import F
from django.test import TestCase, tag

from django_nobroker import Job, Reject, Retry
from django_nobroker.testing import run_due
from tests.support import IS_FULL

from . import tasks
from .tasks import ManyCase, calls

TAGS = ["locks"]

FIRST_SEED = int(os.environ.get("MANY_FIRST_SEED", 0))
SEEDS = int(os.environ.get("MANY_SEEDS", 12 if IS_FULL else 4))
# That of `tasks.plain`.
SIZE = 10


class Service:
    """What the items are sent to. A *period* is one attempt of each waiting job."""

    def __init__(self, seed):
        rng = random.Random(seed)
        self.items = [*range(rng.randint(12, 30))]
        bad = rng.sample(self.items, rng.choice([0, 0, 1, 3]))
        self.errors = {item: rng.choice([OSError, Reject]) for item in bad}
        self.outage_error = rng.choice([OSError, OSError, Retry])
        self.outages = set(rng.sample(range(4), rng.randrange(4)))
        self.quota = rng.choice([None, None, 7])
        self.kills = set(rng.sample(range(3), rng.choice([0, 0, 1, 2])))
        self.returns_errors = rng.random() < 0.3
        self.sent = Counter()
        self.period = self.used = 0

    def send(self, item):
        if self.period in self.outages:
            raise self.outage_error("down")
        if self.used == self.quota:
            raise OSError("over the quota")
        if item in self.errors:
            raise self.errors[item]("bad")
        self.used += 1
        self.sent[item] += 1

    def send_all(self, items):
        for item in items:
            if self.returns_errors and item in self.errors:
                yield item, self.errors[item]("bad")
            else:
                yield item, self.send(item)


class LikeOrdinaryJobsTests(ManyCase, TestCase):
    def play(self, service, task):
        """Run the items to their end; return the state of each, and the calls of each period."""
        Job.objects.all().delete()
        self.put(task, service.items)
        periods = []
        with mock.patch.object(tasks, "behave", service.send_all):
            while (waiting := Job.objects.filter(state="ready")).exists():
                calls.clear()
                waiting.run_now()
                if service.period in service.kills:
                    # As when the leases of a killed worker have expired.
                    waiting.update(attempts=F("attempts") + 1, lease_losses=F("lease_losses") + 1)
                else:
                    run_due()
                periods.append([*calls])
                service.period += 1
                service.used = 0
        return dict(zip(service.items, self.rows("state"), strict=True)), periods

    def check(self, seed):
        expected, _ = self.play(Service(seed), tasks.one_item)
        service = Service(seed)
        states, periods = self.play(service, tasks.plain)
        self.assertEqual(states, expected)
        self.assertEqual({*service.sent}, {item for item in states if states[item] == "done"})
        for period in periods:
            tries = Counter(item for call in period for item in call)
            repeated = [item for item in tries if tries[item] > 1]
            # Only a probe repeats an item within an attempt, and it follows a shared call.
            self.assertLessEqual(max(tries.values(), default=0), 2)
            self.assertLessEqual(len(repeated), len([call for call in period if call[1:]]))
            self.assertLessEqual(max(map(len, period), default=0), SIZE)
        if not (service.errors or service.quota or service.kills):
            # For each full call: its first item, a probe and the rest.
            most = 3 * -(-len(service.items) // SIZE)
            self.assertLessEqual(max(map(len, periods)), most)
            self.assertEqual(max(service.sent.values()), 1)

    def test_scene_with_an_outage(self):
        self.check(25)

    @tag("exhaustive")
    def test_random_scenes(self):
        for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
            with self.subTest(seed=seed):
                self.check(seed)
