"""Commands say what has happened, or what is missing."""

import json
import re
import sys
from io import StringIO
from unittest import mock

from django.apps import apps
from django.core.management import BaseCommand, CommandError, call_command
from django.db import ProgrammingError
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.events import log
from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.management.commands import nobroker
from django_nobroker.models import WorkerProcess
from django_nobroker.signals import job_enqueued
from tests.support.processes import environment, finish, spawn


class HintTests(TestCase):
    @mock.patch(
        "django_nobroker.sql.table_version.version", side_effect=DatabaseNotReady("Run migrate.")
    )
    @mock.patch("django_nobroker.reports.statistics.stats.waiting", side_effect=ProgrammingError)
    def test_stats_without_tables_exits_with_4(self, *mocks):
        with self.assertRaisesMessage(CommandError, "migrate") as caught:
            call_command("nobroker_stats")
        self.assertEqual(caught.exception.returncode, 4)

    def test_help_lists_each_verb_once_under_a_heading(self):
        text = nobroker.Command().create_parser("manage.py", "nobroker").format_help()
        self.assertCountEqual(re.findall(r"^  ([a-z]+) ", text, re.MULTILINE), [*nobroker.found()])
        self.assertIn("Run jobs:\n  work ", text)

    def test_verbs_work_if_create_parser_takes_no_options(self):
        original, out = BaseCommand.create_parser, StringIO()

        # django-configurations replaces the method in this way.
        def create_parser(self, prog_name, subcommand):
            parser = original(self, prog_name, subcommand)
            parser.add_argument("--configuration")
            return parser

        with mock.patch.object(BaseCommand, "create_parser", create_parser):
            call_command("nobroker", "list", "--json", "--configuration=Dev", stdout=out)
        self.assertEqual(out.getvalue(), "[]\n")

    def test_terminate_after_a_cancel_says_that_it_asked(self):
        Queue().enqueue(1)
        job, out = Queue().lease_one(), StringIO()
        WorkerProcess.objects.create(identity=job.leased_by, queues="default")
        Queue().cancel(job)
        call_command("nobroker", "cancel", str(job.id), "--terminate", "--yes", stdout=out)
        self.assertEqual(out.getvalue(), "Asked workers to stop 1 cancelled job.\n")

    @mock.patch.object(log, "monotonic", lambda: 0.0)
    def test_runserver_warns_once_of_a_queue_without_a_worker(self):
        self.addCleanup(log._check_queue.cache_clear)
        self.addCleanup(job_enqueued.disconnect, log.warn_if_unserved)
        with mock.patch.object(sys, "argv", ["manage.py", "runserver"]):
            apps.get_app_config("nobroker").ready()
        WorkerProcess.objects.create(identity="worker", queues="served")
        with (
            self.assertLogs("django_nobroker", "WARNING") as logs,
            self.captureOnCommitCallbacks(execute=True),
        ):
            for name in ("served", "mail", "mail"):
                Queue(name).enqueue(1)
        [line] = logs.output
        self.assertRegex(line, "queue mail.*nobroker_work --reload")


@tag("any-database")
class WorkerStartTests(TransactionTestCase):
    def output(self, **changes):
        env = environment() | {
            "DJANGO_SETTINGS_MODULE": "tests.concurrency.programs.settings",
            "NOBROKER_TEST_CHANGES": json.dumps(changes),
        }
        return finish(spawn("-m", "django", "nobroker_work", "--burst", env=env))

    def test_worker_with_debug_mentions_reload(self):
        self.assertIn("pass --reload", self.output(DEBUG=True))
