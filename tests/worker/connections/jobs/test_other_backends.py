"""Jobs can use a second database whose backend or driver the worker doesn't know."""

import sqlite3
from contextlib import contextmanager
from unittest import mock

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.dummy.base import DatabaseWrapper as DummyWrapper
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, sql
from django_nobroker.worker.connections import idle
from tests.support.aliases import added_database
from tests.support.work import Quiet, fresh, work


class Driver:
    """Has none of the extensions of the usual drivers."""

    def close(self):
        pass


class DriverWithoutTruth(Driver):
    """Like PyMongo's database object."""

    def __bool__(self):
        raise NotImplementedError


class DriverWithoutSocket(Driver):
    def fileno(self):
        return -1


class DriverThatCannotClose(Driver):
    def close(self):
        raise RuntimeError


class Backend(BaseDatabaseWrapper):
    """Implements only what it takes to connect. `is_usable()` raises NotImplementedError."""

    Database = sqlite3
    driver_class = Driver
    client_class = DummyWrapper.client_class
    creation_class = DummyWrapper.creation_class
    features_class = DummyWrapper.features_class
    introspection_class = DummyWrapper.introspection_class
    ops_class = DummyWrapper.ops_class

    def get_connection_params(self):
        return {}

    def get_new_connection(self, conn_params):
        return self.driver_class()

    def init_connection_state(self):
        pass

    def _set_autocommit(self, autocommit):
        pass

    def ensure_connection(self):
        # Django's test cases forbid the inherited method for aliases that they don't know.
        if self.connection is None:
            self.connect()


@contextmanager
def other_backend(options=None, **attributes):
    """Add the alias "other", whose backend has these attributes."""
    backend = type("DatabaseWrapper", (Backend,), attributes)
    create = connections.create_connection

    def create_connection(alias):
        return backend(settings, alias) if alias == "other" else create(alias)

    with (
        added_database(OtherBackendTests, OPTIONS=options or {}) as settings,
        mock.patch.object(connections, "create_connection", create_connection),
    ):
        yield


def connect(job):
    connections["other"].ensure_connection()


@tag("any-database")
class OtherBackendTests(Quiet, TransactionTestCase):
    def assert_jobs_succeed(self, handler=connect, **backend):
        jobs = Queue(max_attempts=1).enqueue_many([1, 2])
        # Ping before each job.
        with other_backend(**backend), mock.patch.object(idle, "PING_AFTER", -1):
            work(handler)
        ended = [(fresh(job).state, fresh(job).last_error or "") for job in jobs]
        self.assertEqual(ended, [("done", "")] * 2)

    @tag("exhaustive")
    def test_known_vendor_with_unknown_driver(self):
        for vendor in ("mysql", "postgresql", "sqlite", "other"):
            with self.subTest(vendor):
                self.assert_jobs_succeed(vendor=vendor)

    @tag("lengthy")
    def test_unusual_driver(self):
        for driver in (DriverWithoutTruth, DriverWithoutSocket):
            with self.subTest(driver.__name__):
                self.assert_jobs_succeed(driver_class=driver, is_usable=lambda self: True)

    @tag("lengthy")
    def test_pool_option_of_another_backend(self):
        for pool in ("name", {"max_size": "auto"}, True):
            with self.subTest(pool):
                self.assert_jobs_succeed(options={"pool": pool})

    def test_pooled_connection_that_fails_to_close(self):
        self.assert_jobs_succeed(
            options={"pool": True}, driver_class=DriverThatCannotClose, is_usable=lambda self: True
        )

    def test_backend_that_sends_no_signal(self):
        def connect_silently(self):
            self.connection = Driver()

        self.assert_jobs_succeed(connect=connect_silently)

    def test_unused_backend_that_fails_to_load(self):
        self.assert_jobs_succeed(lambda job: None, __init__=mock.Mock(side_effect=OSError))

    def test_forked_child_does_not_keep_an_unknown_connection(self):
        for vendor in ("mysql", "postgresql", "sqlite", "other"):
            with self.subTest(vendor), other_backend(vendor=vendor):
                other = connections.create_connection("other")
                self.assertFalse(sql.dialect(other).is_private(other))
