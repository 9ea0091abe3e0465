"""A session that has served the project's own SQL or receivers is like new for the next job."""

import math
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from tempfile import NamedTemporaryFile
from unittest import mock, skipUnless

from django.contrib.auth.models import Group
from django.db import connection, connections
from django.db.backends.signals import connection_created

from django_nobroker import Queue
from django_nobroker.sql import postgresql
from django_nobroker.worker.connections import registry
from django_nobroker.worker.connections.jobs import idle_closer, origins
from tests.sql import test_poolers
from tests.support.dialects import IS_PLAIN
from tests.support.roles import Role, forget_shortages
from tests.support.sessions import end_own_session
from tests.support.statements import execute
from tests.support.tenants import create_tenant_function, current_tenant, read, select_tenant
from tests.support.work import Background, eventually, worker

from .test_next_job import SESSION_ID, NextJobCase

TAGS = ["locks", "driver"]

IS_POSTGRESQL = connection.vendor == "postgresql"
needs_server = skipUnless(connection.vendor in SESSION_ID and not IS_PLAIN, "needs a server")
tenant = ContextVar("tenant", default=None)


def session():
    return read(SESSION_ID[connection.vendor])


def look():
    return current_tenant(), session()


def select_acme():
    select_tenant("acme")
    return look()


@contextmanager
def configured(**settings):
    """Change the settings of the connections that are opened in the block."""
    usual = connections.settings["default"]
    settings["OPTIONS"] = usual["OPTIONS"] | settings.get("OPTIONS", {})
    with mock.patch.dict(connections.settings, default=usual | settings):
        yield


class ResetCase(NextJobCase):
    def receive(self, function):
        def receiver(**kwargs):
            if registry.is_managed_thread():
                function()

        connection_created.connect(receiver, weak=False)
        self.addCleanup(connection_created.disconnect, receiver)


class AnyDatabaseTests(ResetCase):
    def test_receivers_run_for_each_job_and_their_wrappers_do_not_pile_up(self):
        def passing(number, execute, *args):
            return execute(*args)

        def count_wrappers():
            Group.objects.count()
            return len(connection.execute_wrappers)

        calls = []
        self.receive(lambda: connection.execute_wrappers.append(partial(passing, len(calls))))
        self.receive(lambda: calls.append(1))
        self.assertEqual(len(set(self.in_turn(*[count_wrappers] * 3))), 1)
        self.assertEqual(len(calls), 3)

    @skipUnless(connection.vendor == "sqlite", "has no reset")
    def test_session_is_closed_if_it_cannot_be_reset(self):
        def query(function):
            function()
            return connection.connection

        orm = partial(query, Group.objects.count)
        first, second, third = self.in_turn(orm, partial(query, lambda: execute("SELECT 1")), orm)
        self.assertIs(second, first)
        self.assertIsNot(third, first)


@needs_server
class ResetTests(ResetCase):
    def setUp(self):
        super().setUp()
        create_tenant_function(self)

    def test_next_job_has_the_session_but_not_its_tenant(self):
        def through_raw():
            list(Group.objects.raw("SELECT 1 AS id, set_tenant('acme')"))

        def through_driver():
            connection.ensure_connection()
            connection.connection.cursor().execute("SELECT set_tenant('acme')")

        for select in (select_acme, through_raw, through_driver):
            with self.subTest(select.__name__):
                before, after = self.in_turn(lambda select=select: (select(), look())[1], look)
                self.assertEqual((before[0], after), ("acme", (None, before[1])))

    def test_receiver_selects_each_jobs_own_tenant(self):
        def look_as(name):
            tenant.set(name)
            return look()

        self.receive(lambda: tenant.get() and select_tenant(tenant.get()))
        names = ("acme", "globex", None)
        tenants, sessions = zip(*self.in_turn(*(partial(look_as, n) for n in names)), strict=True)
        self.assertEqual(tenants, names)
        self.assertEqual(len(set(sessions)), 1)

    def test_settings_apply_after_a_reset(self):
        if IS_POSTGRESQL:
            settings, question = {"TIME_ZONE": "Asia/Tokyo"}, "SHOW timezone"
        else:
            settings = {"OPTIONS": {"init_command": "SET @a = 'Asia'; SET @b = 'Tokyo'"}}
            question = "SELECT CONCAT(@a, '/', @b)"

        def ask():
            return execute(question)[0][0], session()

        with configured(**settings):
            before, after = self.in_turn(ask, ask)
        self.assertEqual((before[0], after), ("Asia/Tokyo", before))

    @skipUnless(test_poolers.HAS_POOL, "needs psycopg 3")
    def test_handlers_that_a_receiver_gives_the_driver_do_not_pile_up(self):
        def listen():
            connection.connection.add_notice_handler(heard.append)
            connection.connection.add_notify_handler(heard.append)
            execute("LISTEN news")

        def count():
            heard.clear()
            # Releasing a lock that isn't held gives a notice.
            with connection.cursor(), connection.connection.cursor() as cursor:
                cursor.execute("SELECT pg_advisory_unlock(7), pg_notify('news', '')")
            return len(heard)

        heard = []
        self.receive(listen)
        self.assertEqual(self.in_turn(count, count), [2, 2])

    @skipUnless(test_poolers.HAS_POOL, "needs psycopg 3")
    def test_driver_prepares_its_statements_again(self):
        def query():
            return [execute("SELECT %s::int", [number]) for number in range(5)]

        with configured(OPTIONS={"server_side_binding": True, "prepare_threshold": 2}):
            results = self.in_turn(lambda: execute("SELECT 0"), query, query, query)
        self.assertEqual(results[3], results[1])


@needs_server
class UnpooledTests(ResetCase):
    def setUp(self):
        super().setUp()
        create_tenant_function(self)

    def test_persistent_connection_is_left_alone(self):
        with configured(CONN_MAX_AGE=60):
            self.assertEqual(*self.in_turn(select_acme, look))

    def test_persistent_connection_is_reset_after_a_set_that_follows_a_function(self):
        change = "SET app.tenant = 'acme'" if IS_POSTGRESQL else "SET @tenant = 'acme'"

        def call_and_set():
            execute("SELECT lower('A')")
            execute(change)
            return current_tenant()

        with configured(CONN_MAX_AGE=60):
            self.assertEqual(self.in_turn(call_and_set, current_tenant), ["acme", None])

    def test_backend_is_told_that_its_session_is_gone(self):
        def close(wrapper):
            wrapper.has_set_up = False
            usual(wrapper)

        def set_up_once():
            if not getattr(connections["default"], "has_set_up", False):
                select_tenant("acme")
                connections["default"].has_set_up = True
            return look()

        backend = type(connections["default"])
        usual = backend.close
        with mock.patch.object(backend, "close", close):
            self.assertEqual(*self.in_turn(set_up_once, set_up_once))

    def check_closed(self):
        before, after = self.in_turn(select_acme, look)
        self.assertIsNone(after[0])
        self.assertNotEqual(after[1], before[1])

    @skipUnless(IS_POSTGRESQL, "has poolers")
    def test_session_behind_a_pooler_is_closed(self):
        with mock.patch.object(postgresql, "has_pooler", return_value=True):
            self.check_closed()

    def test_session_of_a_backend_with_its_own_login_is_closed(self):
        def get_new_connection(wrapper, params):
            return usual(wrapper, params)

        backend = type(connections["default"])
        usual = backend.get_new_connection
        with mock.patch.object(backend, "get_new_connection", get_new_connection):
            self.check_closed()

    def test_session_with_other_parameters_is_not_used(self):
        def look_elsewhere():
            own = connections["default"]
            options = own.settings_dict["OPTIONS"] | {"connect_timeout": 31}
            with mock.patch.object(own, "settings_dict", own.settings_dict | {"OPTIONS": options}):
                return session()

        before, after = self.in_turn(select_acme, look_elsewhere)
        self.assertNotEqual(after, before[1])

    def test_session_is_used_although_each_login_has_its_own_password(self):
        def get_connection_params(wrapper):
            params = usual(wrapper)
            return params | {"password": Token(params.get("password", ""))}

        class Token(str):
            __hash__ = str.__hash__

            def __eq__(self, other):
                return self is other

        backend = type(connections["default"])
        usual = backend.get_connection_params
        with mock.patch.object(backend, "get_connection_params", get_connection_params):
            before, after = self.in_turn(select_acme, look)
        self.assertEqual(after, (None, before[1]))

    def test_session_that_has_died_since_its_reset_fails_no_job(self):
        def end_and_look():
            [managed] = registry.this_thread.connections.opened()
            end_own_session(managed._spare.holder)
            return current_tenant()

        with mock.patch("django_nobroker.worker.connections.jobs.managed.PING_AFTER", 0.0):
            self.assertIsNone(self.in_turn(select_acme, end_and_look)[1])

    def test_session_is_closed_when_its_thread_is_idle_or_ends(self):
        role = Role(self)
        handler, seen = lambda job: seen.append(select_acme()), []
        with configured(**role.settings), Background(worker(handler, burst=False)):
            Queue().enqueue(1)
            eventually(lambda: seen and registry.has_job_connection("default"))
            with (
                mock.patch.object(idle_closer, "CLOSE_AFTER", 0.0),
                mock.patch.object(idle_closer.IdleCloser, "_keeps", return_value=False),
            ):
                eventually(lambda: not registry.has_job_connection("default"))
            Queue().enqueue(2)
            eventually(lambda: len(seen) == 2)
        self.assertNotEqual(*seen)
        eventually(lambda: role.connections == 0)

    @contextmanager
    def refusing_logins(self, most=math.inf):
        """Allow the jobs' first login, and refuse up to `most` after it."""
        self.enterContext(forget_shortages())
        backend = type(connections["default"])
        usual, logins = backend.Database.connect, []

        def connect(**params):
            if registry.is_managed_thread():
                logins.append(params)
                if 0 < len(logins) - 1 <= most:
                    raise backend.Database.OperationalError("too many connections")
            return usual(**params)

        with (
            mock.patch.object(backend.Database, "connect", connect),
            self.assertLogs("django_nobroker", "WARNING"),
        ):
            yield

    def without_reset(self):
        return mock.patch.object(origins, "has_project_login", return_value=True)

    def test_session_without_a_reset_serves_again_only_if_a_login_is_refused(self):
        def count():
            execute("SELECT COUNT(*) FROM auth_group")
            return connection.connection

        with self.without_reset():
            self.assertIsNot(*self.in_turn(count, count))
            with self.refusing_logins(most=1):
                first, *rest = self.in_turn(count, count, count)
        self.assertEqual(rest, [first, first])

    def test_session_without_a_reset_passes_on_no_tenant_in_a_shortage(self):
        with self.without_reset(), self.refusing_logins(most=1):
            self.check_closed()

    def test_jobs_go_on_while_every_login_is_refused(self):
        change = "SET app.tenant = 'acme'" if IS_POSTGRESQL else "SET @tenant = 'acme'"
        with self.refusing_logins():
            first, *rest = self.in_turn(select_acme, look, lambda: execute(change), look, look)
        self.assertEqual([rest[0], *rest[2:]], [(None, first[1])] * 3)

    @skipUnless(IS_POSTGRESQL, "tells an empty setting from a missing one")
    def test_custom_setting_is_missing_again_after_set(self):
        question = partial(read, "SELECT current_setting('app.tenant', true)")
        self.assertIsNone(self.in_turn(lambda: execute("SET app.tenant = 'acme'"), question)[1])

    @skipUnless(connection.vendor == "mysql", "has option files")
    def test_init_command_of_an_option_file_applies_to_each_job(self):
        file = self.enterContext(NamedTemporaryFile("w", suffix=".cnf"))
        print("[client]\ninit-command=SET @a = 7", file=file, flush=True)
        with configured(OPTIONS={"read_default_file": file.name}):
            results = self.in_turn(*[lambda: execute("SELECT @a")[0][0]] * 2)
        self.assertEqual(results, [7, 7])

    @skipUnless(connection.vendor == "mysql", "has USE")
    def test_database_that_a_receiver_has_chosen_reaches_no_other_job(self):
        statements = ["DO 0", "USE information_schema"]
        self.receive(lambda: execute(statements.pop()))
        names = self.in_turn(*[partial(read, "SELECT DATABASE()")] * 2)
        self.assertEqual(names, ["information_schema", connection.settings_dict["NAME"]])

    @skipUnless(connection.vendor == "mysql", "has USE")
    def test_next_job_is_in_the_projects_database_after_use(self):
        leave = partial(execute, "USE information_schema")
        with configured(CONN_MAX_AGE=60):
            _, name = self.in_turn(leave, partial(read, "SELECT DATABASE()"))
        self.assertEqual(name, connection.settings_dict["NAME"])


@skipUnless(test_poolers.HAS_POOL, "needs psycopg 3 with its pool")
class PooledResetTests(ResetTests):
    def setUp(self):
        super().setUp()
        self.enterContext(configured(OPTIONS={"pool": {"min_size": 1, "max_size": 1}}))
        self.addCleanup(lambda: connections.create_connection("default").close_pool())
