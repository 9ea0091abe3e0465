"""System checks, and beat_schedule."""

import os
from datetime import UTC, datetime, timedelta
from unittest import mock
from uuid import uuid4

from celery import Celery, Task, bootsteps, signals
from celery.beat import Scheduler
from celery.schedules import crontab, schedule
from django.core.checks import run_checks
from django.test import SimpleTestCase, TestCase, tag
from kombu import Exchange, Queue

from django_nobroker import Job
from django_nobroker.celery import adapter, app, beat
from django_nobroker.models import PeriodicSetting, Schedule, WorkerProcess
from django_nobroker.reports.statistics import stats
from django_nobroker.tasks.periodic import wanted
from django_nobroker.testing import run_due
from django_nobroker.transitions import schedule_changes

from . import project
from .base import SETTINGS, BridgeMixin
from .project import calls


class CheckTests(BridgeMixin, SimpleTestCase):
    def assertReported(self, code, text):
        [message] = run_checks(databases=[])
        self.assertEqual(message.id, f"nobroker.{code}")
        self.assertIn(text, message.msg)

    @tag("lengthy")
    def test_supported_settings_pass_the_checks(self):
        self.configure(task_acks_late=True, task_time_limit=5, worker_pool="threads")
        self.app.conf.broker_use_ssl = None
        self.assertEqual(run_checks(databases=[]), [])

    @tag("exhaustive")
    def test_unsupported_settings_are_reported(self):
        for config, code, text in [
            ({"broker_url": "memory://"}, "W080", "nobroker://"),
            ({"task_protocol": 1}, "E082", "task_protocol"),
            ({"result_backend": "rpc://"}, "E082", "rpc://"),
            ({"result_backend": "nobroker://"}, "E082", "result_backend"),
            ({"result_backend": "missing://"}, "E082", "result_backend"),
            ({"task_acks_late": False}, "W081", "app.conf.task_acks_late"),
            ({"task_queues": [Queue("ticks", message_ttl=60)]}, "W081", "message_ttl"),
            ({"task_queues": [Queue("capped", max_length=9)]}, "W081", "max_length"),
            ({"task_queues": [Queue("a", Exchange("b", "headers"))]}, "W081", "headers exchange"),
            ({"task_routes": {"echo": {"queue": "mail:high"}}}, "W081", "mail:high"),
            ({"task_routes": {"shop.*": "mail high"}}, "W081", "mail high"),
            ({"task_annotations": {"echo": {"queue": "mail:high"}}}, "W081", "mail:high"),
            ({"imports": [f"{__package__}.needs_library"]}, "W085", "only_workers_have"),
            ({"worker_pool": "gevent"}, "W081", "worker_pool"),
            ({"worker_max_tasks_per_child": 1}, "W081", "worker_max_tasks_per_child"),
            ({"task_send_sent_event": True}, "W081", "task_send_sent_event"),
            ({"broker_read_url": "memory://"}, "W081", "broker_read_url"),
            ({"task_default_delivery_mode": 1}, "W081", "task_default_delivery_mode"),
            ({"beat_scheduler": "my.Scheduler"}, "W084", "beat_scheduler"),
            ({"task_annotations": {"echo": {"Request": "my.Request"}}}, "W082", "echo"),
            ({"imports": ["missing_module"]}, "E080", "missing_module"),
        ]:
            with self.subTest(config):
                self.configure(**config)
                self.assertReported(code, text)

    def test_early_acknowledgement_is_reported(self):
        with self.settings(CELERY_TASK_ACKS_LATE=False):
            self.assertReported("W081", "task_acks_late")

    @tag("lengthy")
    def test_invalid_app_is_reported(self):
        for path in (None, 5, "os.path", "missing.app"):
            with self.subTest(path), self.settings(NOBROKER={"CELERY_APP": path}):
                self.assertReported("E080", "CELERY_APP")

    def test_unsupported_version_is_reported(self):
        with mock.patch.multiple("celery", VERSION=(6, 0, 0), __version__="6.0.0"):
            self.assertReported("E081", "6.0.0")

    def test_receiver_of_an_unsupported_signal_is_reported(self):
        receiver = signals.heartbeat_sent.connect(lambda **kwargs: None)
        self.addCleanup(signals.heartbeat_sent.disconnect, receiver)
        self.assertReported("W083", "heartbeat_sent")

    def test_bootstep_that_consumes_is_reported(self):
        self.app.steps["consumer"].add(type("Orders", (bootsteps.ConsumerStep,), {}))
        self.assertReported("W083", "Orders")

    def test_task_with_an_outside_lock_is_reported(self):
        base = type("Singleton", (Task,), {"__module__": "celery_singleton.singleton"})
        self.app.task(name="sync", base=base, shared=False)(project.record)
        self.assertReported("W086", "sync")

    @tag("lengthy")
    def test_invalid_entries_are_reported(self):
        for entry in (
            {"task": "gone", "schedule": 5},
            {"task": "echo"},
            {"task": "echo", "schedule": "daily"},
            {"task": "echo", "schedule": 5, "enabled": False},
        ):
            with self.subTest(entry):
                self.configure(beat_schedule={"report": entry})
                self.assertReported("W084", "report")

    @tag("exhaustive")
    def test_hint_names_the_setting_that_celery_reads(self):
        for source, namespace, variables, name in [
            ("django.conf:settings", "CELERY", {}, "CELERY_BROKER_URL"),
            ("django.conf:settings", "JOBS", {}, "JOBS_BROKER_URL"),
            ("django.conf:settings", None, {}, "BROKER_URL"),
            ({"task_time_limit": 5}, None, {}, "broker_url"),
            ({"CELERY_BROKER_WRITE_URL": "memory://"}, "CELERY", {}, "CELERY_BROKER_WRITE_URL"),
            ({}, None, {"CELERY_BROKER_URL": "memory://"}, "variable CELERY_BROKER_URL"),
        ]:
            with self.subTest(name), mock.patch.dict(os.environ, variables):
                project.app = Celery(set_as_current=False, fixups=[])
                project.app.config_from_object(source, namespace=namespace)
                app._load.cache_clear()
                [message] = run_checks(databases=[])
                self.assertIn(f" {name} to", message.hint)


class QueueNameTests(BridgeMixin, TestCase):
    def test_queue_that_only_celery_names_is_not_taken_for_a_typo(self):
        def router(name, *args, **kwargs):
            return {"queue": "chosen"} if name == "echo" else None

        routes = [router, {"other.*": {"queue": "mail"}}]
        self.configure(task_routes=routes, task_queues=[Queue("declared")])
        names = ["celery", "chosen", "declared", "mail", "mial"]
        self.assertEqual(stats.unknown_queues("default", names), ["mial"])


class BeatTests(BridgeMixin, TestCase):
    def run_slot(self):
        run_due()
        Schedule.objects.update(next_at=datetime.now(UTC) - timedelta(seconds=5))
        run_due()

    def test_entry_runs_with_its_options(self):
        value = uuid4()
        self.app.add_periodic_task(10**8, self.task("echo").s(value), name="report", queue="slow")
        self.run_slot()
        self.assertEqual(calls, [value])
        self.assertEqual(set(Job.objects.values_list("queue", "state")), {("slow", "done")})

    def test_periodic_setting_names_a_celery_task(self):
        periodic = {"report": {"task": "echo", "args": [1], "every": 10**8}}
        with self.settings(NOBROKER={**SETTINGS, "PERIODIC": periodic}):
            self.run_slot()
        self.assertEqual(calls, [1])

    def test_crontab_becomes_a_cron_expression_with_its_time_zone(self):
        entry = {"task": "echo", "schedule": crontab("*/20", "7", day_of_week="sun,fri")}
        self.configure(beat_schedule={"report": entry}, timezone="Asia/Tokyo")
        found = beat.periodic()[0]["report"]
        self.assertEqual((found["cron"], found["timezone"]), ("0,20,40 7 * * 0,5", "Asia/Tokyo"))

    def plan(self, hour, **options):
        entry = {"task": "echo", "schedule": crontab(minute=0, hour=hour), "options": options}
        self.configure(beat_schedule={"report": entry})

    def test_workers_take_the_times_of_their_supervisor(self):
        self.plan(3)
        with (
            mock.patch.object(adapter.worker, "supervising"),
            adapter.CeleryAdapter().supervising("default", WorkerProcess()),
        ):
            self.plan(5)
            self.assertEqual(beat.periodic()[0]["report"]["cron"], "0 3 * * *")
        self.assertEqual(beat.periodic()[0]["report"]["cron"], "0 5 * * *")

    def test_workers_whose_entries_differ_only_in_time_are_not_in_conflict(self):
        def declare(hour, **options):
            self.plan(hour, **options)
            schedule_changes.declare("default", wanted(), every=10)
            return PeriodicSetting.objects.get().conflict_since is not None

        self.assertEqual([declare(3), declare(5), declare(3)], [False] * 3)
        self.assertEqual(Schedule.objects.get(pk="report").cron, "0 5 * * *")
        self.assertEqual([declare(7, queue="other"), declare(3)], [False, True])

    def test_long_crontab_is_written_with_ranges(self):
        entry = {"task": "echo", "schedule": crontab(minute="1-59", hour="1-23")}
        self.configure(beat_schedule={"report": entry})
        self.assertEqual(beat.periodic()[0]["report"]["cron"], "1-59 1-23 * * *")

    def test_one_custom_entry_moves_all_entries_to_the_scheduler(self):
        class Conditional(schedule):
            pass

        for when in (0.5, Conditional(5), crontab(day_of_month="1-7", day_of_week="mon")):
            with self.subTest(when):
                entries = {"plain": 5, "custom": when}
                self.configure(
                    beat_schedule={k: {"task": "echo", "schedule": v} for k, v in entries.items()}
                )
                self.assertEqual((beat.needs_scheduler(), beat.periodic()), (True, ({}, {})))

    def test_entry_is_published_through_apply_entry(self):
        self.app.add_periodic_task(10**8, self.task("echo").s(1), name="report")
        with mock.patch.object(Scheduler, "apply_entry") as apply_entry:
            self.run_slot()
        self.assertEqual(apply_entry.call_args.args[0].name, "report")

    def test_entry_that_cannot_be_published_is_a_dead_letter(self):
        self.app.add_periodic_task(10**8, self.task("echo").s(object()), name="report")
        self.run_slot()
        self.assertIn("Couldn't apply scheduled task report", Job.objects.dead().get().last_error)
