"""The commands of the `celery` program."""

import os
import tomllib
import warnings
from unittest import mock

from celery.bin.celery import celery
from click.testing import CliRunner
from django.test import TestCase, tag

from django_nobroker import Job
from django_nobroker.celery import cli  # noqa: F401
from tests.support.bridge import WorkerTestCase
from tests.support.processes import ROOT

from .base import BridgeMixin

APP = "--app=tests.celery_bridge.project.app"


@tag("any-database")
class CommandTests(BridgeMixin, TestCase):
    def celery(self, *args):
        # Click warns of a duplicate option in Celery's `events`.
        with warnings.catch_warnings(action="ignore"), mock.patch("celery.bin.worker.detach"):
            return CliRunner().invoke(celery, [APP, *args], catch_exceptions=False)

    def test_command_that_cannot_work_names_its_replacement(self):
        for args, replacement in [
            (["worker"], "manage.py nobroker_work"),
            (["worker", "--detach"], "manage.py nobroker_work"),
            (["events", "--dump"], "manage.py nobroker_stats"),
            (["list", "bindings"], "manage.py nobroker_stats"),
            (["amqp", "queue.purge", "celery"], "manage.py nobroker_stats"),
            (["control", "shutdown"], "manage.py nobroker"),
            (["call", "echo", "--queue=a b"], "not a valid queue name"),
        ]:
            with self.subTest(args):
                result = self.celery(*args)
                self.assertNotEqual(result.exit_code, 0)
                self.assertIn(replacement, result.output)

    def test_application_with_a_broker_is_left_alone(self):
        self.configure(broker_url="memory://")
        with mock.patch("celery.bin.events._run_evdump", return_value=None) as dump:
            self.assertEqual(self.celery("events", "--dump").exit_code, 0)
        dump.assert_called_once()

    def test_worker_that_a_script_creates_exits_with_the_reason(self):
        with mock.patch("celery.app.trace.setup_worker_optimizations"):
            self.assertRaisesMessage(SystemExit, "nobroker_work", self.app.Worker)


@tag("any-database")
class ProgramTests(WorkerTestCase):
    def test_call_sets_up_django_and_enqueues(self):
        # An editable installation may be older than pyproject.toml.
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        target = project["entry-points"]["celery.commands"]["nobroker"]
        (metadata := self.scene / "plugin-1.dist-info").mkdir()
        (metadata / "METADATA").write_text("Name: plugin\nVersion: 1\n")
        (metadata / "entry_points.txt").write_text(f"[celery.commands]\nnobroker = {target}\n")
        with mock.patch.dict(os.environ, PYTHONPATH=str(self.scene)):
            self.start("celery", "-m", "celery", APP, "call", "echo", "--args=[1]").wait()
        self.assertEqual(Job.objects.get().task, "echo")
