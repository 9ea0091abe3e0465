"""The alerts and the dashboard of the docs load, and ask for metrics that there are."""

import json
import re
import shutil
import subprocess
import tempfile
from io import StringIO
from pathlib import Path
from unittest import skipUnless

from django.core.management import CommandError
from django.test import SimpleTestCase, TestCase, override_settings
from django.urls import include, path

from django_nobroker.db.clock import Ahead
from django_nobroker.models import WorkerProcess
from django_nobroker.reports import metrics
from django_nobroker.reports.health import Kind, Level
from tests.support.commands import nobroker
from tests.support.reports import fail_jobs

from .pages import DOCS, cells, page

FOLDER = DOCS / "how-to" / "monitoring"
ALERTS = FOLDER / "alerts.yml"
# In one queue no worker is up, in one jobs wait for a slow worker, one is paused and one is well.
# In the last, jobs begin to die after 20 minutes. Two web servers report the same, and no
# workers after 10 minutes.
SERIES = {
    'nobroker_jobs{queue="%s",state="ready"}': {"unserved": "5", "slow": "5", "paused": "5"},
    'nobroker_queue_unserved{queue="%s"}': {"unserved": "1", "slow": "0", "paused": "0"},
    'nobroker_queue_paused{queue="%s"}': {"unserved": "0", "slow": "0", "paused": "1"},
    'nobroker_oldest_due_seconds{queue="%s"}': {
        "unserved": "9",
        "busy": "840",
        "slow": "960",
        "paused": "960",
    },
    'nobroker_jobs_dead_total{queue="%s"}': {"slow": "7", "dying": "0x20 1+1x10"},
    'nobroker_task_attempts_failed_total{task="%s"}': {
        "mail": "0+9x40",
        "flaky": "0+9x40",
        "killed": "0x17 9x20",
    },
    'nobroker_task_jobs_done_total{task="%s"}': {"mail": "7", "flaky": "0+90x40", "killed": "7"},
    "nobroker_periodic_late{}": {"": "2"},
    "nobroker_periodic_skipping{}": {"": "3"},
    "nobroker_periodic_conflict{}": {"": "1"},
    'nobroker_queue_stalled{queue="%s"}': {"emial": "1", "slow": "0"},
    'nobroker_queue_lease_expired{queue="%s"}': {"killed": "1", "slow": "0"},
    'nobroker_workers{state="up"}': {"": "1x10"},
}
EXPECTED = {
    "NobrokerTaskFailing": (
        {"task": "mail", "severity": "page"},
        "Over 80% of the attempts of mail fail.",
    ),
    "NobrokerQueueStalled": (
        {"queue": "emial", "severity": "page"},
        "Jobs are due in the queue emial, but none has started, progressed or finished.",
    ),
    "NobrokerLeaseExpired": (
        {"queue": "killed", "severity": "page"},
        "A job in the queue killed lost its worker and has not been recovered.",
    ),
    "NobrokerPeriodicSkipping": (
        {"severity": "ticket"},
        "Periodic jobs that keep being skipped: 3.",
    ),
    "NobrokerPeriodicConflict": (
        {"severity": "ticket"},
        "Workers have different PERIODIC settings.",
    ),
    "NobrokerNoWorker": (
        {"queue": "unserved", "severity": "page"},
        "No worker serves the queue unserved, where 5 jobs are due.",
    ),
    "NobrokerJobsWait": (
        {"queue": "slow", "severity": "page"},
        "A job in the queue slow has waited for 16m 0s.",
    ),
    "NobrokerDeadLetters": (
        {"queue": "dying", "severity": "ticket"},
        "The queue dying has new dead letters.",
    ),
    "NobrokerPeriodicLate": (
        {"severity": "page"},
        "Periodic jobs that no worker has enqueued in time: 2.",
    ),
    "NobrokerNoMetrics": ({"severity": "page"}, "No web server answers nobroker/metrics."),
}


class HealthTests(TestCase):
    def test_guide_shows_what_the_command_prints(self):
        [block] = page("docs/how-to/monitor.md").of("console")
        command, *shown = block.text.strip().split("\n")
        WorkerProcess.objects.create(
            identity="web-1:4711", queues="*", concurrency=4, quiet_until=Ahead(900)
        )
        fail_jobs("shop.tasks.charge", dead=False)
        output = StringIO()
        with self.assertRaises(CommandError) as caught:
            nobroker(*command.split()[4:], stdout=output)
        printed = [*output.getvalue().splitlines(), f"CommandError: {caught.exception}"]
        for line, expected in zip(printed, shown, strict=True):
            pattern = re.escape(expected).replace("…", ".*").replace("17", r"\d+")
            self.assertRegex(line, "^" + pattern.replace(r"2\ s\ ago", ".* ago") + "$")

    def test_reference_lists_each_kind_under_its_level(self):
        warnings = [kind for kind in Kind if kind.level == Level.WARNING]
        for heading, kinds in {
            "Problems": [kind for kind in Kind if kind.level == Level.PROBLEM],
            "Strict warnings": [kind for kind in warnings if kind.is_urgent],
            "Other warnings": [kind for kind in warnings if not kind.is_urgent],
            "Notes": [kind for kind in Kind if kind.level == Level.NOTE],
        }.items():
            listed = cells(page("docs/reference/health.md").section(heading))
            self.assertCountEqual(listed, [kind.key for kind in kinds])


class MetricTests(TestCase):
    def test_alerts_and_dashboard_use_only_existing_metrics(self):
        known = set(re.findall(r"^# TYPE (\w+)", metrics.text("default"), re.MULTILINE))
        dashboard = json.loads((FOLDER / "dashboard.json").read_text())
        asked = [one["expr"] for panel in dashboard["panels"] for one in panel["targets"]]
        for text in [*asked, ALERTS.read_text()]:
            found = set(re.findall(r"\bnobroker_\w+", text))
            self.assertTrue(found)
            self.assertLessEqual(found, known)


@override_settings(
    ROOT_URLCONF=(path("nobroker/", include("django_nobroker.urls")),),
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        "django.middleware.common.CommonMiddleware",
    ],
    ALLOWED_HOSTS=["shop.example.org"],
    SECURE_SSL_REDIRECT=True,
    NOBROKER={"METRICS_TOKEN": "YOUR_METRICS_TOKEN"},
)
class ProbeTests(TestCase):
    def test_kubernetes_probe_works_as_documented(self):
        text = (DOCS / "how-to" / "monitor.md").read_text()
        [url] = re.findall(r"^ +path: (\S+)", text, re.MULTILINE)
        headers = dict(re.findall(r"- { name: (\w+), value: (.+) }", text))
        exempt = re.findall(r'SECURE_REDIRECT_EXEMPT = \[r"(.+)"\]', text)
        with self.settings(SECURE_REDIRECT_EXEMPT=exempt):
            self.assertEqual(self.client.get(url, headers=headers).status_code, 200)


@skipUnless(shutil.which("promtool"), "needs promtool, of Debian's package prometheus")
class AlertTests(SimpleTestCase):
    def test_each_alert_fires_only_for_its_own_condition(self):
        series = [
            {
                "series": name.replace("%s", queue).replace(
                    "{", f'{{instance="{web}",pod="{web}",'
                ),
                "values": constant if "x" in constant else f"{constant}x40",
            }
            for name, queues in SERIES.items()
            for queue, constant in queues.items()
            for web in ("a", "b")
        ]
        self.assert_alerts(series, EXPECTED)

    def test_outage_of_one_deployment_is_not_hidden_by_another(self):
        series = [
            {"series": 'nobroker_workers{job="staging"}', "values": "1x40"},
            {"series": 'nobroker_workers{job="shop"}', "values": "1 1 stale"},
        ]
        labels, summary = EXPECTED["NobrokerNoMetrics"]
        self.assert_alerts(series, {"NobrokerNoMetrics": ({**labels, "job": "shop"}, summary)})

    def test_counter_that_starts_at_one_fires_for_a_new_queue_but_not_a_new_pod(self):
        series = [
            {"series": f"nobroker_jobs_dead_total{{{labels}}}", "values": values}
            for labels, values in {
                'queue="dying",pod="b"': "_x20 1x20",
                'queue="old",pod="a"': "7x19 stale",
                'queue="old",pod="b"': "_x20 7x20",
            }.items()
        ]
        self.assert_alerts(series, {"NobrokerDeadLetters": EXPECTED["NobrokerDeadLetters"]})

    def test_task_that_fails_in_bursts_fires_but_one_killed_worker_does_not(self):
        failed = {"mail": "0x14 500x14 1000x14 1500x14 2000x14", "killed": "0x24 50x60"}
        series = [
            {"series": f'nobroker_task_{counter}_total{{task="{task}"}}', "values": values}
            for task in failed
            for counter, values in (("attempts_failed", failed[task]), ("jobs_done", "0x90"))
        ]
        for time in ("56m", "62m", "70m"):
            self.assert_alerts(
                series, {"NobrokerTaskFailing": EXPECTED["NobrokerTaskFailing"]}, time
            )

    def assert_alerts(self, series, expected, time="25m"):
        alerts = [
            {
                "eval_time": time,
                "alertname": name,
                "exp_alerts": [{"exp_labels": labels, "exp_annotations": {"summary": told}}],
            }
            for name, (labels, told) in expected.items()
        ]
        # JSON is YAML too.
        text = json.dumps(
            {
                "rule_files": [str(ALERTS)],
                "tests": [{"interval": "1m", "input_series": series, "alert_rule_test": alerts}],
            }
        )
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory) / "test.yml"
            file.write_text(text)
            command = ["promtool", "test", "rules", str(file)]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
