"""System checks, and beat_schedule."""

from datetime import UTC, datetime, timedelta
from unittest import mock
from uuid import uuid4

from celery import signals
from celery.schedules import crontab, schedule
from django.core.checks import run_checks
from django.test import SimpleTestCase, TestCase

from django_nobroker import Job
from django_nobroker.celery import beat
from django_nobroker.models import Schedule
from django_nobroker.testing import run_due

from .base import SETTINGS, BridgeMixin
from .project import calls


class CheckTests(BridgeMixin, SimpleTestCase):
    def assertReported(self, code, text):
        [message] = run_checks(databases=[])
        self.assertEqual(message.id, f"nobroker.{code}")
        self.assertIn(text, message.msg)

    def test_supported_settings(self):
        self.configure(task_acks_late=True, task_time_limit=5, worker_pool="threads")
        self.assertEqual(run_checks(databases=[]), [])

    def test_unsupported_settings(self):
        for config, code, text in [
            ({"broker_url": "memory://"}, "W080", "nobroker://"),
            ({"task_protocol": 1}, "E082", "task_protocol"),
            ({"result_backend": "rpc://"}, "E082", "rpc://"),
            ({"worker_pool": "gevent"}, "W081", "worker_pool"),
            ({"worker_max_tasks_per_child": 1}, "W081", "worker_max_tasks_per_child"),
            ({"task_send_sent_event": True}, "W081", "task_send_sent_event"),
            ({"broker_read_url": "memory://"}, "W081", "broker_read_url"),
            ({"task_publish_retry_policy": {"max_retries": 9}}, "W081", "task_publish_retry"),
            ({"task_default_delivery_mode": 1}, "W081", "task_default_delivery_mode"),
            ({"beat_scheduler": "my.Scheduler"}, "W081", "beat_scheduler"),
            ({"task_annotations": {"echo": {"Request": "my.Request"}}}, "W082", "echo"),
            ({"imports": ["missing_module"]}, "E080", "missing_module"),
        ]:
            with self.subTest(config):
                self.configure(**config)
                self.assertReported(code, text)

    def test_early_acknowledgement(self):
        with self.settings(CELERY_TASK_ACKS_LATE=False):
            self.assertReported("W081", "task_acks_late")

    def test_invalid_app(self):
        for path in (None, 5, "os.path", "missing.app"):
            with self.subTest(path), self.settings(NOBROKER={"CELERY_APP": path}):
                self.assertReported("E080", "CELERY_APP")

    def test_version(self):
        with mock.patch.multiple("celery", VERSION=(6, 0, 0), __version__="6.0.0"):
            self.assertReported("E081", "6.0.0")

    def test_signal_that_is_not_sent(self):
        receiver = signals.worker_ready.connect(lambda **kwargs: None)
        self.addCleanup(signals.worker_ready.disconnect, receiver)
        self.assertReported("W083", "worker_ready")

    def test_unsupported_schedules(self):
        class Conditional(schedule):
            pass

        for task, when in [
            ("echo", 0.5),
            ("echo", Conditional(5)),
            ("echo", crontab(day_of_month="1-7", day_of_week="mon")),
            ("gone", 5),
        ]:
            with self.subTest(when):
                self.configure(beat_schedule={"report": {"task": task, "schedule": when}})
                self.assertReported("W084", "report")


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

    def test_crontab(self):
        entry = {"task": "echo", "schedule": crontab("*/20", "7", day_of_week="sun,fri")}
        self.configure(beat_schedule={"report": entry}, timezone="Asia/Tokyo")
        found = beat.periodic()[0]["report"]
        self.assertEqual((found["cron"], found["timezone"]), ("0,20,40 7 * * 0,5", "Asia/Tokyo"))
