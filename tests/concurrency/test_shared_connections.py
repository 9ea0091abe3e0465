"""Worker processes whose jobs wait for a slow API, with and without --shared-connections."""

from unittest import skipIf

from django.contrib.auth.models import Group
from django.db import connection
from django.test import tag

from django_nobroker import Job
from tests.support.roles import Role

from .programs.proxy import Proxy
from .stage import ProcessTestCase

TAGS = ["faults"]

needs_server = skipIf(connection.vendor == "sqlite", "ignores --shared-connections")
WARNING = "so the site may get none. Pass --shared-connections"


class SharedConnectionsTests(ProcessTestCase):
    nobroker = {}

    def start_waiting(self, jobs, *options):
        """Return a worker in which this many jobs have read a row, and wait."""
        self.queue.enqueue_many(range(jobs))
        worker = self.worker("read_wait_and_write", *options)
        self.wait_for_mark("waiting", jobs)
        return worker

    def assert_each_ran_once(self, jobs):
        self.wait_for_states(done=jobs)
        self.assertEqual((len(self.marks("waiting")), Group.objects.count()), (jobs, jobs))
        self.assertEqual({job.attempts for job in Job.objects.all()}, {1})

    @tag("smoke")
    def test_more_jobs_wait_at_once_than_the_server_allows_connections(self):
        if connection.vendor != "sqlite":
            self.database = Role(self, 10).settings
        worker = self.start_waiting(30, "-c", 30, "--shared-connections", 2, "--prefetch", 0)
        self.mark("answer")
        self.assert_each_ran_once(30)
        self.assertNotIn("connections", worker.stop())

    @needs_server
    def test_each_process_has_its_own_connections(self):
        options = ("-c", 8, "--shared-connections", 1, "--processes", 2, "--preload")
        self.start_waiting(16, *options, "--prefetch", 0.5)
        self.assertEqual(len(set(self.marks("waiting"))), 2)
        self.mark("answer")
        self.assert_each_ran_once(16)

    @needs_server
    def test_restart_of_the_server_while_jobs_wait_costs_no_attempt(self):
        proxy = Proxy(connection.settings_dict["HOST"], connection.settings_dict["PORT"])
        self.addCleanup(proxy.close)
        self.database = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        self.start_waiting(10, "-c", 10, "--shared-connections", 2)
        proxy.cut()
        proxy.mend()
        self.mark("answer")
        self.assert_each_ran_once(10)

    @needs_server
    def test_warning_counts_the_slots_of_all_processes_and_is_logged_once(self):
        self.database = Role(self, 25).settings
        worker = self.worker("do_nothing", "-c", 10, "--processes", 2, "--burst")
        said = worker.wait()
        self.assertEqual(said.count(WARNING), 1)
        self.assertIn("runs up to 20 jobs at once, but the database 'default' allows only 25", said)

    @tag("any-database")
    def test_invalid_value_names_the_range(self):
        said = self.worker("do_nothing", "--shared-connections", 0).wait(2)
        self.assertIn("shared_connections must be an integer from 1 to 100000, not 0.", said)
