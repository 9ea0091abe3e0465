"""The warning of a worker that could use up the server's connections."""

from unittest import mock, skipIf

from django.db import connection, connections
from django.test import TransactionTestCase, tag

from tests.support.roles import Role, forget_shortages
from tests.support.work import Background, Quiet, worker

TAGS = ["locks", "driver"]


@skipIf(connection.vendor == "sqlite", "has no limit")
class WarningTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(forget_shortages())
        limited = connection.settings_dict | Role(self, 20).settings
        self.enterContext(mock.patch.dict(connections.settings, default=limited))

    def run_worker(self, **options):
        with Background(worker(lambda job: None, **options)) as up:
            up.wait()

    @tag("dialect")
    def test_worker_that_could_use_up_the_connections_names_the_option(self):
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.run_worker(concurrency=16)
        [line] = logs.output
        self.assertIn("up to 16 jobs at once, but the database 'default' allows only 20", line)
        self.assertIn("--shared-connections", line)

    def test_no_warning_with_room_or_with_the_option(self):
        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.run_worker(concurrency=15)
            self.run_worker(concurrency=100, shared_connections=5)
