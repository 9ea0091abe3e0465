"""A worker behaves the same however it was started, and doesn't run new code on old tables."""

import json
import os
from importlib.util import find_spec
from unittest import mock, skipUnless

from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from django.test import tag

from django_nobroker import Job, Queue
from tests.support.exits import ACT, STARTED, ExitCase, missing_table

COMMANDS = (("nobroker_work",), ("nobroker", "work"), ("nobroker", "-v", "1", "work"))
PLAIN, SPAWNED, FORKED = KINDS = ((), ("--processes", 1), ("--preload",))
STARTS = [(command, kind) for command in COMMANDS[:2] for kind in KINDS] + [(COMMANDS[2], PLAIN)]
WAITING = "Migrations are not applied: shipped.0002_new."
MIGRATION = """from django.db import migrations
class Migration(migrations.Migration):
    dependencies = {}
"""
SETTINGS = """from tests.concurrency.programs.settings import *
INSTALLED_APPS += ["shipped"]
"""
METRICS = """
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider, export
from tests.concurrency.programs import scene

class File:
    write = staticmethod(lambda text: scene.mark("metrics", " ".join(text.split())))
    flush = staticmethod(lambda: None)

reader = export.PeriodicExportingMetricReader(export.ConsoleMetricExporter(out=File))
metrics.set_meter_provider(MeterProvider(metric_readers=[reader]))
"""
LOGS = """
from opentelemetry import logs
from opentelemetry.sdk.logs import LoggerProvider, export
from django_nobroker.signals import job_done

exporter = export.ConsoleLogRecordExporter(formatter=lambda record: "exported a record")
provider = LoggerProvider()
processor = export.BatchLogRecordProcessor(exporter, schedule_delay_millis=600_000)
provider.add_log_record_processor(processor)
logs.set_logger_provider(provider)
job_done.connect(lambda **kwargs: logs.get_logger("shop").emit(body="done"), weak=False)
"""


class StartCase(ExitCase):
    """The project has an app on disk, to which a test can add a migration."""

    def setUp(self):
        super().setUp()
        self.migrations = self.scene / "shipped" / "migrations"
        self.migrations.mkdir(parents=True)
        (self.migrations / "__init__.py").touch()
        (self.migrations.parent / "__init__.py").touch()
        (self.migrations / "0001_old.py").write_text(MIGRATION.format([]))
        (self.scene / "shipped_settings.py").write_text(SETTINGS)
        paths = [str(self.scene), *filter(None, [os.environ.get("PYTHONPATH")])]
        self.enterContext(mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)))
        self.recorder = MigrationRecorder(connection)
        self.recorder.record_applied("shipped", "0001_old")
        self.addCleanup(self.recorder.migration_qs.filter(app="shipped").delete)

    def each(self, starts):
        """Yield a function that starts a worker in each way, in a subtest with no jobs."""
        for command, kind in starts:

            def work(*options, words=(*command, ACT, *kind)):
                return self.start(
                    "worker", "-m", "django", *words, "--settings=shipped_settings", *options
                )

            yield self.subTest(command=command, kind=kind), work
            Job.objects.all().delete()
            self.recorder.record_unapplied("shipped", "0002_new")
            files = [self.scene / name for name in ("go", "started", "metrics")]
            for path in (*files, self.migrations / "0002_new.py"):
                path.unlink(missing_ok=True)

    def add_migration(self):
        (self.migrations / "0002_new.py").write_text(MIGRATION.format([("shipped", "0001_old")]))

    def migrate(self):
        self.recorder.record_applied("shipped", "0002_new")

    def pull_during_a_job(self, work, *options):
        """Add a migration while a job runs whose timeout then replaces the process."""
        self.queue.enqueue_many([["wait", "overrun"], []])
        worker = work(*options)
        self.wait_for_mark("started")
        self.add_migration()
        self.mark("go")
        return worker


@tag("any-database")
class SameBehaviorTests(StartCase):
    def test_each_interruption_replaces_the_process(self):
        for case, work in self.each(STARTS):
            with case:
                self.queue.enqueue_many([["overrun"], [], ["overrun"], []])
                self.assertEqual(work("--burst").wait().count(STARTED), 3)
                self.assertEqual(self.states(), {"dead": 2, "done": 2})
                cold, warm = Job.objects.filter(state="dead").order_by("pk")
                self.assertIn("in a new process", cold.last_error)
                self.assertNotIn("in a new process", warm.last_error)

    def test_callback_that_hangs_after_a_commit_replaces_the_process(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in (PLAIN, FORKED)):
            with case:
                self.queue.enqueue_many([["overrun on commit"], []])
                said = work("--burst").wait()
                self.assertEqual(self.states(), {"dead": 1, "done": 1})
                self.assertNotIn("did not stop", said)

    @skipUnless(find_spec("opentelemetry"), "needs OpenTelemetry")
    def test_metrics_of_each_process_are_exported(self):
        (self.scene / "shipped_settings.py").write_text(SETTINGS + METRICS)
        for case, work in self.each((COMMANDS[0], kind) for kind in KINDS):
            with case:
                self.queue.enqueue_many([["count"], ["count", "overrun"], ["count"]])
                work("--burst").wait()
                values = [
                    metric["data"]["data_points"][0]["value"]
                    for line in self.marks("metrics")
                    for scope in json.loads(line)["resource_metrics"][0]["scope_metrics"]
                    for metric in scope["metrics"]
                    if metric["name"] == "jobs"
                ]
                self.assertCountEqual(values, [2, 1])

    @skipUnless(
        find_spec("opentelemetry") and find_spec("opentelemetry.logs"), "needs OpenTelemetry 1.46"
    )
    def test_last_logs_of_a_forked_process_are_exported(self):
        (self.scene / "shipped_settings.py").write_text(SETTINGS + LOGS)
        for case, work in self.each([(COMMANDS[0], FORKED)]):
            with case:
                self.queue.enqueue_many([[], []])
                self.assertEqual(work("--burst").wait().count("exported a record"), 2)

    def test_recycled_processes_reach_every_queue(self):
        for name in "abc":
            Queue(name).enqueue_many([["queue"]] * 200)
        worker = self.work("--preload", "--max-jobs", 1)
        self.wait_for(lambda: set(self.marks("queue")) == set("abc"), "a job of each queue")
        worker.stop()
        self.assertTrue(Job.objects.filter(queue="a", state="ready").exists())


@tag("any-database")
class MigrationTests(StartCase):
    def test_wait_starts_no_job_before_the_projects_migrations(self):
        for case, work in self.each(STARTS):
            with case:
                self.add_migration()
                self.queue.enqueue([])
                worker = work("--wait", 600, "--burst")
                self.wait_until_said(worker, WAITING)
                self.assertEqual(self.states(), {"ready": 1})
                self.migrate()
                self.assertEqual(worker.wait().count(WAITING), 1)
                self.assertEqual(self.states(), {"done": 1})

    def test_migration_that_was_missing_at_the_start_is_waited_for_only_once(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in KINDS):
            with case:
                self.add_migration()
                self.queue.enqueue_many([["overrun"], []])
                said = work("--wait", 0.1, "--burst").wait()
                self.assertEqual(said.count("Starting after"), 1)
                self.assertIn(WAITING, said)
                self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_without_wait_a_missing_migration_is_ignored(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in KINDS):
            with case:
                self.add_migration()
                self.queue.enqueue_many([["overrun"], []])
                self.assertNotIn(WAITING, work("--burst").wait())
                self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_replacement_that_loads_a_new_migration_waits_for_it(self):
        for case, work in self.each(one for one in STARTS if one[1] != FORKED):
            with case:
                worker = self.pull_during_a_job(work, "--burst")
                self.wait_until_said(worker, WAITING)
                self.wait_for_states(dead=1, ready=1)
                self.migrate()
                worker.wait()
                self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_forked_replacement_has_the_old_code_and_does_not_wait(self):
        for case, work in self.each([(COMMANDS[0], FORKED)]):
            with case:
                self.assertNotIn(WAITING, self.pull_during_a_job(work, "--burst").wait())
                self.assertEqual(self.states(), {"dead": 1, "done": 1})

    def test_wait_of_a_replacement_ends_with_a_warning_and_is_not_repeated(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in (PLAIN, SPAWNED)):
            with case:
                self.queue.enqueue(["wait", "overrun"])
                said = self.pull_during_a_job(work, "--burst", "--wait", 0.1).wait()
                self.assertRegex(said, rf"Starting after \d+ s of waiting\. {WAITING}")
                self.assertEqual((said.count(STARTED), said.count("Starting after")), (3, 1))
                self.assertEqual(self.states(), {"dead": 2, "done": 1})

    def test_wait_of_a_replacement_for_job_tables_ends_with_code_4(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in (PLAIN, SPAWNED)):
            with case:
                self.queue.enqueue(["wait", "overrun"])
                worker = work("--wait", 1)
                self.wait_for_mark("started")
                self.add_migration()
                with missing_table():
                    self.mark("go")
                    self.assertIn("has no table nobroker_step", worker.wait(4))

    def test_replacement_that_waits_can_be_stopped(self):
        for case, work in self.each((COMMANDS[0], kind) for kind in (PLAIN, SPAWNED)):
            with case:
                worker = self.pull_during_a_job(work)
                self.wait_until_said(worker, WAITING)
                worker.stop()
                self.assertEqual(self.states(), {"dead": 1, "ready": 1})
