"""Worker processes share a database that allows few connections."""

from contextlib import closing
from unittest import skipIf

from django.contrib.auth.models import Group
from django.db import connection

from django_nobroker import Queue
from tests.support.roles import Role

from .programs import scene
from .stage import ProcessTestCase

TAGS = ["faults"]


def query(job):
    scene.mark("runs")
    Group.objects.count()


@skipIf(connection.vendor == "sqlite", "has no limit on connections")
class ShortageTests(ProcessTestCase):
    nobroker = {}

    def setUp(self):
        self.role = Role(self)
        self.database = self.role.settings
        super().setUp()

    def serve(self, *options):
        return self.worker(None, f"{__name__}:query", *options)

    def test_worker_waits_for_its_first_connection(self):
        self.role.allow(1)
        with closing(connection.copy()) as site:
            site.settings_dict |= self.role.settings
            site.ensure_connection()
            stopped, kept = self.serve(), self.serve("--processes", 2)
            self.wait_until_said(stopped, "no free connection")
            self.wait_until_said(kept, "no free connection")
            stopped.stop()
        self.role.allow(4)
        self.queue.enqueue(1)
        self.wait_for_states(done=1)
        kept.stop()

    def test_worker_that_was_never_refused_gives_way_to_a_starved_one(self):
        first = self.serve("-q", "work")
        self.queue.enqueue(1)
        self.wait_for_states(done=1)
        self.wait_for(lambda: self.role.connections == 3, "the usual connections")
        self.role.allow(4)
        Queue("other").enqueue(2)
        second = self.serve("-q", "other")
        self.wait_for_states(done=2)
        self.assertEqual(len(self.marks("runs")), 2)
        self.stop_all([first, second])
