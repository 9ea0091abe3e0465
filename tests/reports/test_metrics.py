"""What Prometheus reads: right numbers, and counters that never fall."""

import re
import shutil
import subprocess
from unittest import mock, skipUnless

from django.db import OperationalError
from django.test import TestCase, override_settings

from django_nobroker import Queue, Reject, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.events import counters
from django_nobroker.models import Job, Minute, Total, WorkerProcess
from django_nobroker.reports import metrics
from tests.docs.pages import page
from tests.support.reports import age_minutes, scrape
from tests.support.rows import HOUR, age, alter
from tests.support.work import Quiet
from tests.support.workbench import Bench


def run(queue, *errors):
    """Let a worker have run a job for each of these errors, and written down what it did."""
    for error in errors:
        Queue(queue).enqueue(1)
        bench = Bench(queues=[queue])
        bench.finish(*bench.claimer.claim(), error=error, seconds=2.0)
        bench.counters.write("default", "bench")


class GaugeTests(Quiet, TestCase):
    def test_jobs_are_counted_by_state(self):
        first, *_ = Queue("mail").enqueue_many(range(4))
        alter(first, available_at=Ahead(-HOUR))
        Queue("mail").enqueue(1, delay=60)
        Queue("other").enqueue(1)
        Queue("other").lease_one()
        found = scrape()
        for labels, count in {
            'queue="mail",state="ready"': 4,
            'queue="mail",state="delayed"': 1,
            'queue="mail",state="leased"': 0,
            'queue="mail",state="dead"': 0,
            'queue="other",state="leased"': 1,
        }.items():
            self.assertEqual(found[f"nobroker_jobs{{{labels}}}"], count, labels)
        self.assertGreaterEqual(found['nobroker_oldest_due_seconds{queue="mail"}'], HOUR)
        self.assertEqual(found['nobroker_oldest_due_seconds{queue="other"}'], 0)

    def test_gauges_report_workers_slots_and_pauses(self):
        Queue("mail").enqueue(1)
        transitions.pause("default", "mail")
        WorkerProcess.objects.create(identity="a", queues="*", concurrency=4, running=3)
        WorkerProcess.objects.create(identity="b", queues="other", concurrency=2)
        WorkerProcess.objects.create(identity="c", queues="*", heartbeat_at=Ahead(-60))
        found = scrape()
        self.assertEqual(found['nobroker_queue_paused{queue="mail"}'], 1)
        self.assertEqual(found['nobroker_queue_workers{queue="mail"}'], 1)
        self.assertEqual(found['nobroker_workers{state="up"}'], 2)
        self.assertEqual(found['nobroker_workers{state="gone"}'], 1)
        self.assertEqual(found['nobroker_slots{state="all"}'], 6)
        self.assertEqual(found['nobroker_slots{state="busy"}'], 3)

    @override_settings(NOBROKER={"QUEUES": {"quiet": {}}})
    def test_a_queue_of_the_settings_has_counters_before_its_first_job(self):
        self.assertEqual(scrape()['nobroker_jobs_dead_total{queue="quiet"}'], 0)


class CounterTests(Quiet, TestCase):
    def test_counters_follow_job_outcomes(self):
        run("mail", None, None, ValueError(), Reject())
        found = scrape()
        self.assertEqual(found['nobroker_jobs_done_total{queue="mail"}'], 2)
        self.assertEqual(found['nobroker_attempts_failed_total{queue="mail"}'], 2)
        self.assertEqual(found['nobroker_jobs_dead_total{queue="mail"}'], 1)
        self.assertEqual(found['nobroker_run_seconds_total{queue="mail"}'], 8)

    def test_counters_survive_deletion_of_jobs_and_minutes(self):
        run("mail", None, Reject())
        before = {key: value for key, value in scrape().items() if "_total{" in key}
        age_minutes(days=30)
        counters.forget_minutes("default")
        age(*Job.objects.all())
        Queue("mail").compact()
        Job.objects.all().delete()
        self.assertFalse(Minute.objects.exists())
        self.assertLessEqual(before.items(), scrape().items())

    def test_failed_counter_write_is_added_exactly_once_later(self):
        Queue().enqueue(1)
        bench = Bench()
        bench.finish(*bench.claimer.claim())
        away = mock.patch.object(counters, "add", side_effect=OperationalError("away"))
        with (
            mock.patch.object(counters, "add_to_minute"),
            away,
            self.assertRaises(OperationalError),
        ):
            bench.counters.write("default", "bench")
        for _ in range(2):
            bench.counters.write("default", "bench")
        self.assertEqual(Total.objects.get().done, 1)

    def test_queues_beyond_the_limit_are_summed_up(self):
        with mock.patch.object(metrics, "MOST_QUEUES", 2):
            run("c", None)
            Queue("a").enqueue_many([1, 2])
            Queue("b").enqueue(1)
            found = scrape()
            self.assertEqual(found['nobroker_jobs{queue="a",state="ready"}'], 2)
            self.assertEqual(found['nobroker_jobs{queue="(others)",state="ready"}'], 1)
            # Whoever works first has a series for good, and the rest never leave the others.
            run("b", None)
            run("a", None, None)
            found = scrape()
            self.assertEqual(found['nobroker_jobs_done_total{queue="b"}'], 1)
            self.assertEqual(found['nobroker_jobs_done_total{queue="c"}'], 1)
            self.assertEqual(found['nobroker_jobs_done_total{queue="(others)"}'], 2)
            self.assertNotIn('nobroker_jobs_done_total{queue="a"}', found)


class PageTests(TestCase):
    def test_the_page_has_every_metric_and_no_other(self):
        cells = page("docs/reference/metrics.md").first_cells
        described = {cell for cell in cells if cell.startswith("nobroker_")}
        families = re.findall(r"^# TYPE (\w+)", metrics.text("default"), re.MULTILINE)
        self.assertEqual(described, set(families))


@skipUnless(shutil.which("promtool"), "needs promtool, of Debian's package prometheus")
class FormatTests(Quiet, TestCase):
    def test_promtool_accepts_the_output(self):
        run("mail", None, Reject())
        command = ["promtool", "check", "metrics"]
        checked = subprocess.run(
            command, input=metrics.text("default"), capture_output=True, text=True, check=False
        )
        self.assertEqual((checked.returncode, checked.stdout, checked.stderr), (0, "", ""))
