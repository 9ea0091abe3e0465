"""A worker's maintenance and the reports agree on which queues match its patterns."""

from django.test import TestCase, override_settings

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.models import WorkerProcess
from django_nobroker.reports.presence import Presence
from django_nobroker.worker.renewal import visibility_timeouts
from tests.support.rows import HOUR, alter, expire
from tests.support.work import Quiet, states, work
from tests.support.workbench import Bench

OPTIONS = {"queues": ["org-*"], "exclude": ["*-test"]}
# Served, excluded, and not matched.
QUEUES = ("org-1", "org-test", "other")


class PatternTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.jobs = [Queue(name).enqueue(1) for name in QUEUES]

    def test_only_leases_of_served_queues_are_reaped(self):
        for name in QUEUES:
            expire(Queue(name).lease_one())
        bench = Bench(**OPTIONS)
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(*self.jobs), ["ready", "leased", "leased"])

    def test_only_expired_jobs_of_served_queues_are_cancelled(self):
        for job in self.jobs:
            alter(job, available_at=Ahead(-HOUR), expires_at=Ahead(-60))
        Bench(**OPTIONS).maintenance.tick()
        self.assertEqual(states(*self.jobs), ["cancelled", "ready", "ready"])

    def test_delayed_jobs_of_other_queues_are_not_waited_for(self):
        alter(self.jobs[0], queue="other")
        alter(self.jobs[1], available_at=Ahead(HOUR))
        bench = Bench(**OPTIONS)
        self.assertEqual((bench.lanes.due(), bench.lanes.next_due()), ([], None))

    def test_visibility_timeouts_are_those_of_served_queues(self):
        queues = {name: {"VISIBILITY_TIMEOUT": n} for n, name in enumerate(QUEUES, 1)}
        with override_settings(NOBROKER={"QUEUES": queues}):
            self.assertEqual(visibility_timeouts(Bench(**OPTIONS).context), {1, 30})

    def test_reports_read_the_patterns_from_the_workers_row(self):
        seen = []

        def report(job):
            seen.append(WorkerProcess.objects.get().queues)
            seen.append([Presence("default").serves(name) for name in QUEUES])
            seen.append([Presence("default").count(one.queue) > 0 for one in self.jobs])

        work(report, **OPTIONS)
        self.assertEqual(seen, ["org-*, !*-test", [True, False, False], [True, False, False]])
