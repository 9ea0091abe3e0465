"""What is measured: every step can be done, and what is compared shares a round."""

import inspect
from collections import Counter
from dataclasses import replace
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.management.bench import plan
from django_nobroker.management.bench.measurements import HANDLERS, WORK
from django_nobroker.management.bench.plan import FULL, MEASUREMENTS, QUICK, schedule
from django_nobroker.management.bench.workload import KINDS
from django_nobroker.tasks import SUPPORTED


def labels(sizes, *names):
    return [(number, step.label) for number, _, step in schedule(sizes, names)]


class ScheduleTests(SimpleTestCase):
    def test_every_step_has_valid_arguments(self):
        for _, name, step in schedule(FULL, list(MEASUREMENTS)):
            with self.subTest(measurement=name, step=step.label):
                inspect.signature(WORK[step.work]).bind("scene", **step.given)
                self.assertIn(step.given.get("handler", "plain"), HANDLERS)
                self.assertIn(step.given.get("beside", "plain"), KINDS)

    def test_every_other_round_goes_backwards(self):
        sizes = replace(FULL, rounds=2)
        self.assertEqual(
            labels(sizes, "snapshot"),
            [(1, "no snapshot"), (1, "held snapshot"), (2, "held snapshot"), (2, "no snapshot")],
        )

    def test_rounds_run_in_order(self):
        found = [number for number, _, _ in schedule(FULL, list(MEASUREMENTS))]
        self.assertEqual(found, sorted(found))
        self.assertEqual(set(found), {1, 2, 3})

    def test_quick_runs_one_round_except_for_drains(self):
        rounds = Counter({name: number for number, name, _ in schedule(QUICK, list(MEASUREMENTS))})
        self.assertEqual(rounds.pop("drain"), 2)
        self.assertEqual(set(rounds.values()), {1})

    def test_only_named_measurements_are_scheduled(self):
        self.assertEqual(labels(QUICK, "memory", "kill"), [(1, "memory"), (1, "kill -9")])

    def test_tasks_are_measured_only_if_supported(self):
        self.assertEqual((1, "drain, task") in labels(QUICK, "drain"), SUPPORTED)
        with mock.patch.object(plan, "SUPPORTED", False):
            self.assertNotIn((1, "drain, task"), labels(QUICK, "drain"))


class SizesTests(SimpleTestCase):
    def test_small_sizes_have_a_minimum(self):
        sizes = replace(QUICK, jobs=1)
        self.assertEqual((sizes.single_jobs, sizes.latency_jobs, sizes.kill_jobs), (10, 20, 40))

    def test_slow_measurements_have_a_maximum_size(self):
        sizes = replace(FULL, jobs=10**7)
        self.assertEqual((sizes.latency_jobs, sizes.kill_jobs), (200, 5000))
