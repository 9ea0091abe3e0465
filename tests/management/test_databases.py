"""Checks and commands in a project with several job databases."""

from io import StringIO
from unittest import mock

from django.core.management import CommandError, call_command
from django.db import connections
from django.test import RequestFactory, TestCase, override_settings, tag

from django_nobroker import Job, Queue, views
from django_nobroker.sql import checks
from tests.support.ledger import BACKEND, LedgerMixin, with_database

TAGS = ["locks"]

ONE_DATABASE = override_settings(TASKS={"default": BACKEND})


def run(*args):
    """Return a command's exit code, its output, and its errors."""
    out, err = StringIO(), StringIO()
    try:
        call_command(*args, stdout=out, stderr=err)
    except CommandError as error:
        return error.returncode, out.getvalue(), f"{err.getvalue()}{error}"
    return 0, out.getvalue(), err.getvalue()


class SystemCheckTests(LedgerMixin, TestCase):
    def found(self, *aliases):
        found = checks.check_databases(databases=aliases)
        return [message for message in found if message.id != "nobroker.W004"]

    def test_second_database_is_checked_and_named(self):
        with mock.patch.dict(checks.FLOORS, SQLite=(99, 0)):
            found = [(one.id, one.obj) for one in self.found("default", "ledger")]
        self.assertIn(("nobroker.E010", "ledger"), found)

    @tag("dialect")
    def test_database_that_is_left_out_is_named(self):
        [note] = self.found("default")
        self.assertEqual(note.id, "nobroker.I003")
        self.assertIn("check --database default --database ledger", note.hint)
        self.assertEqual(self.found("default", "ledger"), [])

    @tag("dialect")
    def test_unreachable_database_is_named(self):
        with self.third_database("."):
            [note] = self.found("default", "ledger", "third")
        self.assertIn("'third' was not checked", note.msg)
        self.assertIn("unable to open database file", note.hint)

    def test_invalid_backend_options_do_not_break_the_check(self):
        for options in (["DATABASE"], {"DATABASE": ["ledger"]}):
            tasks = {"default": {**BACKEND, "OPTIONS": options}}
            with self.subTest(options), override_settings(TASKS=tasks):
                self.assertEqual(self.found("default"), [])

    @tag("dialect")
    def test_servers_that_pass_for_mysql_are_called_untested(self):
        for version, name in (("8.0.11-TiDB-v7.5.0", "TiDB"), ("8.0.30-Vitess", "Vitess")):
            with (
                self.subTest(name),
                mock.patch.object(connections["ledger"], "mysql_server_info", version, create=True),
            ):
                [warning] = self.found("default", "ledger")
                self.assertEqual(warning.id, "nobroker.W006")
                self.assertIn(f"not tested on {name}", warning.msg)


@tag("exhaustive")
class CommandTests(LedgerMixin, TestCase):
    def setUp(self):
        self.job = Job.objects.using("ledger").create(task="gone.task", payload_text="{}")

    def test_nobroker_check_reads_every_database(self):
        code, out, _ = run("nobroker_check")
        self.assertEqual(code, 1)
        self.assertIn("[ledger] gone.task in queue default: 1 job(s)", out)
        self.assertEqual(run("nobroker_check", "--database", "default")[0], 0)

    def test_nobroker_check_continues_after_an_unusable_database(self):
        for broken, code, text in (
            (with_database("nosuch"), 2, "'nosuch' doesn't exist"),
            (self.third_database("."), 3, "'third' cannot be used"),
            (self.third_database("empty"), 4, "run manage.py migrate --database third"),
        ):
            with self.subTest(text), broken:
                found, out, err = run("nobroker_check")
                self.assertEqual(found, code)
                self.assertIn(text, err)
                self.assertIn("[ledger] gone.task", out)

    def test_commands_name_the_databases_that_they_leave_out(self):
        for command in (["nobroker", "dlq"], ["nobroker", "list"], ["nobroker_stats"]):
            with self.subTest(command):
                code, out, err = run(*command, "--json")
                self.assertEqual((code, out), (0, "[]\n"))
                self.assertIn("only the database 'default'", err)
                self.assertIn("--database ledger", err)
                self.assertEqual(run(*command, "--database", "ledger")[2], "")
                with ONE_DATABASE:
                    self.assertEqual(run(*command)[2], "")

    def test_health_covers_every_database(self):
        with self.third_database("."):
            code, out, err = run("nobroker", "health")
        self.assertEqual(code, 1)
        self.assertIn("Also checked: ledger, third.", out)
        self.assertIn("[third] The database 'third' cannot be used", err)
        self.assertNotIn("only the database", err)

    def test_health_names_the_database_in_the_command_that_it_suggests(self):
        queue = Queue(using="ledger")
        queue.enqueue_many(range(3), max_attempts=1)
        for job in queue.lease(3):
            queue.nack(job, error="refused")
        _, out, err = run("nobroker", "health")
        self.assertIn("nobroker show --database ledger with its ID", out + err)

    @override_settings(NOBROKER={"METRICS_TOKEN": "t" * 32})
    def test_readiness_depends_only_on_the_main_database(self):
        request = RequestFactory().get("/", headers={"Authorization": f"Bearer {'t' * 32}"})
        with self.third_database("."):
            self.assertNotContains(views.ready(request), "third")

    def test_ids_of_19_digits_are_found(self):
        from django_nobroker.tasks.framework import TaskResultDoesNotExist
        from tests.task_samples import add

        # In SQLite, because MySQL would keep counting from this ID after the rollback.
        pk, add = 2**63 - 1, add.using(backend="books")
        Job.objects.using("ledger").create(
            pk=pk, task=add.module_path, payload_text='{"args": [1]}'
        )
        self.assertEqual(add.get_result(str(pk)).args, [1])
        for name, code in ((str(pk), 0), ("9" * 19, 1)):
            self.assertEqual(run("nobroker", "show", name, "--database", "ledger")[0], code)
        with self.assertRaises(TaskResultDoesNotExist):
            add.get_result("9" * 19)
