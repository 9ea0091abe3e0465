"""The private APIs that the package uses still exist."""

import asyncio
import logging
import sys
import warnings
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock, skipUnless

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.admin import ModelAdmin
from django.core.management import BaseCommand
from django.db import connection, connections, transaction
from django.db.models import F
from django.dispatch import Signal
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Queue, compat
from django_nobroker.models import Schedule
from tests.support.processes import finish, spawn
from tests.task_samples import add

TAGS = ["runtime"]


class AtomicBlockTests(TestCase):
    def test_blocks_of_a_test_case_are_recognized(self):
        self.assertTrue(compat.in_test_case(connection))
        self.assertFalse(compat.in_atomic_block(connection))
        depth = compat.atomic_depth(connection)
        with transaction.atomic():
            self.assertTrue(compat.in_atomic_block(connection))
            self.assertEqual(compat.atomic_depth(connection), depth + 1)


class ExtraTests(SimpleTestCase):
    def test_names_and_ordering_of_extra_are_found(self):
        # Django 6.2 deprecates these arguments.
        with warnings.catch_warnings(action="ignore"):
            query = Job.objects.extra(select={"one": "1"}, order_by=["-id"]).query
        self.assertEqual([*query.annotation_select, *compat.extra_names(query)], ["one"])
        self.assertIn(compat.full_ordering(query), (["-id"], [F("id").desc()]))


class SettingValuesTests(SimpleTestCase):
    @override_settings(SECRET_KEY="", RATES_KEY="abc")
    def test_settings_are_read_without_warnings_or_errors(self):
        with warnings.catch_warnings(action="error"):
            values = compat.setting_values()
        self.assertEqual((values["SECRET_KEY"], values["RATES_KEY"]), ("", "abc"))
        self.assertEqual(values["DATABASES"], settings.DATABASES)


class HealthCheckTests(TransactionTestCase):
    def test_connection_is_pinged_at_its_first_use_in_the_block(self):
        connection = connections["default"]
        connection.ensure_connection()
        with mock.patch.object(connection, "is_usable", return_value=True) as ping:
            with compat.health_check_due(connection):
                ping.assert_not_called()
                Job.objects.exists()
                Job.objects.exists()
            with compat.health_check_due(connection):
                pass
            Job.objects.exists()
        ping.assert_called_once()


class OnCommitTests(TestCase):
    def test_rollback_discards_a_callback(self):
        with transaction.atomic():
            transaction.on_commit(self.fail)
            self.assertFalse(compat.is_pending_on_commit(connection, print))
            transaction.on_commit(print)
            self.assertTrue(compat.is_pending_on_commit(connection, print))
            transaction.set_rollback(True)
        self.assertFalse(compat.is_pending_on_commit(connection, print))


class CallbackInTestCaseTests(TestCase):
    def test_new_callbacks_run_once_and_earlier_ones_keep_waiting(self):
        connection = connections["default"]
        ran = []
        with self.captureOnCommitCallbacks() as waiting:
            transaction.on_commit(print)
            with compat.setting_aside_callbacks(connection):
                with transaction.atomic():
                    transaction.on_commit(lambda: ran.append(connection.in_atomic_block))
                    compat.run_callbacks_in_test_case(connection)
                    self.assertEqual(
                        (ran, compat.atomic_depth_without_test_case(connection)), ([], 1)
                    )
                compat.run_callbacks_in_test_case(connection)
                compat.run_callbacks_in_test_case(connection)
        self.assertEqual((ran, waiting), ([True], [print]))


class SpelledOutTests(SimpleTestCase):
    def test_only_a_database_default_is_replaced(self):
        default = Job._meta.get_field("created_at").db_default
        self.assertEqual(compat.spelled_out(Job().created_at), default)
        self.assertEqual(compat.spelled_out(7), 7)


@tag("dialect", "driver")
class DriverTests(SimpleTestCase):
    @skipUnless(connection.vendor == "postgresql", "Only PostgreSQL has pools.")
    def test_detach_pools_empties_the_registry(self):
        with mock.patch.dict(connection._connection_pools, {"other": "pool"}, clear=True):
            self.assertEqual(compat.detach_pools(), ["pool"])
            self.assertEqual(connection._connection_pools, {})

    def test_detach_pools_returns_nothing_without_the_registry(self):
        with mock.patch.dict("sys.modules", {"django.db.backends.postgresql.base": object()}):
            self.assertEqual(compat.detach_pools(), [])

    def test_driver_socket_unwraps_pymysql(self):
        driver = object()
        self.assertIs(compat.driver_socket(driver), driver)
        self.assertIs(compat.driver_socket(SimpleNamespace(_sock=driver)), driver)


class RunningLoopTests(SimpleTestCase):
    def test_forget_running_loop_clears_the_loop(self):
        asyncio._set_running_loop(object())
        self.addCleanup(asyncio._set_running_loop, None)
        compat.forget_running_loop()
        self.assertRaises(RuntimeError, asyncio.get_running_loop)


class InsertWithoutTests(TestCase):
    def test_omitted_column_is_not_named(self):
        row = Schedule(name="a", payload_text="1", every=60, jitter=5)
        with CaptureQueriesContext(connection) as queries:
            compat.insert_without(Schedule.objects.using("default"), row, ["jitter"])
        self.assertNotIn("jitter", queries[0]["sql"])
        self.assertEqual([*Schedule.objects.values_list("every", "jitter")], [(60, None)])


class RawDeleteTests(TestCase):
    def setUp(self):
        Queue().enqueue_many([1, 2])

    def test_raw_delete_is_one_statement(self):
        with self.assertNumQueries(1):
            self.assertEqual(compat.raw_delete(Job.objects.using("default")), 2)


class EventLoopTests(SimpleTestCase):
    def loops(self, loop):
        """Return the loops that async_to_sync() uses inside the block and after it."""

        async def current():
            return asyncio.get_running_loop()

        with compat.async_to_sync_on(loop):
            inside = async_to_sync(current)()
        return inside, async_to_sync(current)()

    async def test_async_to_sync_uses_the_loop_inside_the_block_only(self):
        loop = asyncio.get_running_loop()
        inside, after = await asyncio.to_thread(self.loops, loop)
        self.assertIs(inside, loop)
        self.assertIsNot(after, loop)


class TaskTests(TestCase):
    def test_receiver_ids_lists_connected_receivers(self):
        signal, receiver = Signal(), lambda **kwargs: None
        signal.connect(receiver)
        self.assertEqual(compat.receiver_ids(signal), [id(receiver)])

    def test_unknown_logger_counts_as_patched(self):
        self.assertTrue(callable(logging.root.callHandlers))
        self.assertTrue(compat.is_patched(object()))

    def test_update_result_sets_the_return_value(self):
        compat.update_result(result := add.enqueue(1), status="SUCCESSFUL", return_value=7)
        self.assertEqual(result.return_value, 7)

    def test_unvalidated_builds_a_task_without_checks(self):
        task = compat.unvalidated(type(add), func=add.func, priority=1000)
        self.assertEqual((task.name, task.priority, task.job_id), ("add", 1000, None))

    def test_unvalidated_calls_the_default_factory_for_each_instance(self):
        @dataclass(frozen=True, slots=True)
        class Result:
            notes: list = field(default_factory=list)

        first, second = compat.unvalidated(Result), compat.unvalidated(Result)
        self.assertEqual(first.notes, [])
        self.assertIsNot(first.notes, second.notes)
        self.assertIsNone(compat.unvalidated(Result, notes=None).notes)


class CommandLineTests(SimpleTestCase):
    def test_only_run_from_argv_counts(self):
        command = BaseCommand()
        self.assertFalse(compat.is_from_command_line(command))
        with mock.patch.object(command, "execute"), mock.patch("django.db.connections.close_all"):
            command.run_from_argv(["manage.py", "name"])
        self.assertTrue(compat.is_from_command_line(command))
        compat.inherit_command_line(verb := BaseCommand(), command)
        self.assertTrue(verb.create_parser("manage.py", "verb").called_from_command_line)

    def test_unknown_command_is_not_from_the_command_line(self):
        self.assertFalse(compat.is_from_command_line(object()))


class MissingObjectTests(SimpleTestCase):
    def test_model_admin_has_the_redirect(self):
        self.assertTrue(hasattr(ModelAdmin, "_get_obj_does_not_exist_redirect"))


class AsyncToSyncLoopTests(SimpleTestCase):
    def loops(self):
        async def look():
            return asyncio.get_running_loop(), await sync_to_async(compat.async_to_sync_loops)()

        return async_to_sync(look)()

    def test_loop_is_found_while_it_runs(self):
        loop, found = self.loops()
        self.assertEqual((found, compat.async_to_sync_loops()), ([loop], []))


@tag("exhaustive")
@skipUnless(sys.platform == "linux", "needs a fork server")
class ExitTests(SimpleTestCase):
    """In a process of their own, which they take apart."""

    def output(self, program):
        prelude = "import atexit, os, threading\nfrom django_nobroker import compat\n"
        return finish(spawn("-c", f"{prelude}{program}\nos._exit(0)")).split()

    def test_threads_are_joined_and_only_later_exit_functions_run(self):
        program = """import weakref
atexit.register(print, "earlier")
weakref.finalize(os, print, "earlier")
compat.forget_exit_functions()
weakref.finalize(os, print, "finalizer")
atexit.register(print, "later")
threading.Timer(0.1, print, ["thread"]).start()
compat.join_threads()
compat.run_exit_functions()"""
        self.assertEqual(self.output(program), ["thread", "later", "finalizer"])

    def test_servers_of_multiprocessing_are_found(self):
        program = """from multiprocessing import forkserver, resource_tracker
print(compat.fork_server_pid(), compat.resource_tracker_pid())
resource_tracker.ensure_running()
compat.stop_resource_tracker()
print(compat.resource_tracker_pid())
forkserver.ensure_running()
print(compat.fork_server_pid() > 0, compat.resource_tracker_pid() > 0)"""
        self.assertEqual(self.output(program), ["None", "None", "None", "True", "True"])


class LoggingRestorerTests(SimpleTestCase):
    def test_restorer_undoes_logging_disable(self):
        restore = compat.logging_restorer()
        self.addCleanup(logging.disable, logging.root.manager.disable)
        logging.disable()
        restore()
        self.assertTrue(logging.root.isEnabledFor(logging.CRITICAL))

    def test_logger_names_omit_parents_that_nobody_has_created(self):
        logging.getLogger("no_parent.child")
        self.assertIn("no_parent.child", compat.logger_names())
        self.assertNotIn("no_parent", compat.logger_names())
