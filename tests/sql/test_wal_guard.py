"""A job that copies an SQLite file must not let another process delete the WAL."""

import gc
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock, skipUnless

from django.db import connections
from django.db.backends.signals import connection_created
from django.db.utils import ConnectionHandler
from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.sql import wal_guard
from tests.support.aliases import added_database
from tests.support.work import Quiet, work

REQUEST = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.execute("SELECT * FROM t").fetchall()
database.close()
"""


@tag("any-database")
@skipUnless(sys.platform == "linux", "needs Linux")
class WalGuardTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        connection_created.disconnect(wal_guard._guard)
        work(print)
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory()), "site")
        self.wal = Path(f"{self.path}-wal")
        self.connection = self.connect("PRAGMA journal_mode=WAL")
        self.execute("CREATE TABLE t (n)")

    def connect(self, command):
        options = {"init_command": command, "timeout": 0}
        settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": self.path, "OPTIONS": options}
        self.addCleanup(lambda: self.connection.close())
        return ConnectionHandler({"default": settings}).create_connection("default")

    def execute(self, statement):
        with self.connection.cursor() as cursor:
            return cursor.execute(statement).fetchall()

    def assert_wal_survives_a_backup(self):
        self.execute("INSERT INTO t VALUES (1)")
        for path in self.path.parent.glob("site*"):
            shutil.copy(path, self.path.with_name("backup"))
        subprocess.run([sys.executable, "-Sc", REQUEST, self.path], check=True)
        self.assertTrue(self.wal.exists())

    def test_wal_survives_a_backup_in_each_session(self):
        self.assert_wal_survives_a_backup()
        self.connection.close()
        self.assert_wal_survives_a_backup()

    @tag("lengthy")
    def test_many_files_use_few_descriptors_and_a_configured_one_stays_guarded(self):
        site, before = self.path, len(os.listdir("/proc/self/fd"))
        self.enterContext(mock.patch.object(wal_guard, "MOST_SPARE", len(wal_guard._spare) + 4))
        self.enterContext(mock.patch.object(wal_guard, "_configured", {str(site)}))
        self.connection.close()
        for number in range(30):
            self.path = site.with_name(f"customer{number}")
            self.connection = self.connect("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF")
            self.execute("CREATE TABLE t (n)")
            self.connection.close()
        self.assertLess(len(os.listdir("/proc/self/fd")) - before, 20)
        self.path = site
        self.connection = self.connect("PRAGMA journal_mode=WAL")
        self.assert_wal_survives_a_backup()

    def test_last_connection_merges_the_wal(self):
        self.connection.close()
        self.assertFalse(self.wal.exists())

    def run_job(self, handler):
        """Run a job whose connection `other` leads to the file."""
        self.connection.close()
        with added_database(type(self), **self.connection.settings_dict):
            Queue().enqueue(1)
            self.assertEqual(work(lambda job: handler(connections["other"])).succeeded, 1)

    def test_file_that_a_job_has_changed_is_whole_without_its_wal(self):
        self.run_job(lambda other: other.cursor().execute("CREATE TABLE report (n)"))
        self.assertFalse(self.wal.exists())

    @tag("lengthy")
    def test_job_can_take_a_file_out_of_wal_mode(self):
        self.run_job(lambda other: other.cursor().execute("PRAGMA journal_mode=DELETE").fetchall())
        self.assertFalse(self.wal.exists())

    def test_journal_mode_can_be_changed(self):
        self.assertEqual(self.execute("PRAGMA journal_mode = DELETE"), [("delete",)])
        self.execute("INSERT INTO t VALUES (1)")
        self.execute("PRAGMA journal_mode = WAL")
        self.assert_wal_survives_a_backup()

    def test_connection_can_lock_the_file_for_itself(self):
        self.execute("PRAGMA locking_mode = EXCLUSIVE")
        self.execute("INSERT INTO t VALUES (1)")
        self.assertEqual(self.execute("SELECT n FROM t"), [(1,)])

    @tag("lengthy")
    def test_reconnecting_uses_up_no_descriptors(self):
        gc.collect()
        before = len(os.listdir("/dev/fd"))
        for _ in range(20):
            self.connection.close()
            self.execute("SELECT n FROM t")
        self.assertLess(len(os.listdir("/dev/fd")), before + 5)
