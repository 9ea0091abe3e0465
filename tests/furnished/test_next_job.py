"""Whatever a failed job leaves behind, the next has a session like a new login's, and its rows."""

import os
import random
from itertools import product

from django.contrib.auth.models import Group
from django.db import connection

from django_nobroker.models import Job
from tests.ordinary.base import WorkerTestCase
from tests.support.tenants import create_tenant_function

from . import untidy

SEED = int(os.environ.get("FURNISHED_SEED", "1"))
SHARED = ("--concurrency", 3, "--shared-connections", 2)


class NextJobTests(WorkerTestCase):
    def enqueue_jobs(self):
        """Follow each kind of failed job with one that writes; return the latter by their rows."""
        generator = random.Random(SEED)
        kinds = list(product(untidy.THINGS, untidy.WAYS, (False, True)))
        generator.shuffle(kinds)
        writers = {}
        for thing, way, in_transaction in kinds:
            untidy.leaves.enqueue(thing, way, in_transaction)
            name = f"after {thing}, {way}, {in_transaction=}"
            next_way = generator.choice([way, way, "directly"])
            writers[name] = untidy.writes.enqueue(name, next_way)
        return writers

    def check(self, parts=(), options=()):
        if connection.vendor != "sqlite":
            create_tenant_function(self)
        elif options == SHARED:
            self.skipTest("needs a server")
        if "pool" in parts and connection.Database.__name__ != "psycopg":
            self.skipTest("needs psycopg 3")
        self.env |= {
            "DJANGO_SETTINGS_MODULE": "tests.furnished.settings",
            "FURNISHED_PARTS": ",".join(parts),
        }
        Group.objects.bulk_create(Group(name=number) for number in range(3))
        writers = self.enqueue_jobs()
        worker = self.start_worker("--burst", *options)
        unfinished = Job.objects.filter(state__in=["ready", "leased"])
        # The deadline applies to each job, because a busy machine may need longer for all.
        while left := unfinished.count():
            self.wait_for(lambda: unfinished.count() != left, "another job ends")
        self.assert_exits(worker)

        errors = {job.last_error for job in Job.objects.filter(state="dead")}
        self.assertEqual(errors, {"PlannedFailure"})
        rows = Group.objects.filter(name__startswith="after").values_list("name", flat=True)
        self.assertCountEqual(rows, writers)
        for name, result in writers.items():
            result.refresh()
            self.assertEqual(result.return_value, [], name)
        self.assertNotIn("Exception ignored", worker.said)

    def test_plain_worker(self):
        self.check()

    def test_threads_and_receivers(self):
        self.check(["wrapper"], ["--concurrency", 2])

    def test_djangos_pool(self):
        self.check(["pool"])

    def test_shared_connections(self):
        self.check(options=SHARED)
