"""Real workers run an incident. Every figure must agree with what the jobs have recorded.

A worker's clock runs a little longer than a job's own, by any amount on a busy machine. But each
worker has one slot, so an attempt lies between the end of the one before and the start of the next.
"""

import json
import re
import signal
import time
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from html import unescape
from math import ceil
from unittest import skipUnless

from django.contrib.admin.utils import quote
from django.contrib.auth.models import User
from django.test import override_settings
from django.urls import reverse

from django_nobroker import Job, Queue
from django_nobroker.reports.formatting import duration
from django_nobroker.reports.statistics import activity, periods, task_stats
from django_nobroker.tasks import SUPPORTED
from tests.support.admin.queues import text
from tests.support.commands import as_json, command
from tests.support.reports import scrape

from .stage import ProcessTestCase

if SUPPORTED:
    from .programs import incident

TAGS = ["faults"]
NOBROKER = {
    "QUEUES": {"images": {"HANDLER": "tests.concurrency.programs.incident.resize", "KEEP_DONE": 0}}
}


@dataclass
class Recorded:
    task: str
    queue: str
    job: int
    outcome: str
    began: float
    ended: float
    # The bounds of its run time.
    least: float = 0.0
    most: float = 0.0


def counts(attempts):
    """Return the successes, the failed attempts and the deaths."""
    found = Counter(one.outcome for one in attempts)
    return found["done"], found["retried"] + found["dead"], found["dead"]


@skipUnless(SUPPORTED, "needs a tasks framework")
@override_settings(NOBROKER=NOBROKER)
class IncidentTests(ProcessTestCase):
    nobroker = NOBROKER

    def setUp(self):
        super().setUp()
        self.client.force_login(User.objects.create(is_staff=True, is_superuser=True))
        self.record = []
        self.deleted = set()
        # By task, the most seconds that its snoozed and interrupted runs can have taken.
        self.untried = Counter()

    def test_figures_agree_with_the_record_of_the_jobs(self):
        invoices = Job.objects.filter(task=incident.invoice)
        for seconds in (0.005, 0.02):
            incident.invoice.enqueue()
            Queue("images").enqueue_many([seconds] * 31)
            self.work()
        # An outage: jobs are retried, and then they die.
        self.mark("outage")
        incident.invoice.enqueue_many([([], {})] * 8)
        self.work()
        self.assertIn("Failed attempts 8 Failure rate 80%", text(self.page(invoices[0].task)))
        self.assert_failure_chart_lists(invoices.filter(state="ready"))
        invoices.run_now()
        self.work()
        self.deploy()
        # The dead letters are retried, or deleted.
        (self.scene / "outage").unlink()
        dead = list(invoices.filter(state="dead").values_list("pk", flat=True))
        command("retry", *dead[:5], "--yes")
        self.work()
        self.deleted = set(dead[5:])
        command("dlq", "--discard", "--yes")
        self.assert_figures()
        self.assertEqual(counts(self.record), (71, 16, 8))

    def test_stopping_worker_says_so_everywhere(self):
        incident.export.enqueue()
        worker = self.worker(None, "--concurrency", 4, "--shutdown-timeout", 600)
        self.wait_for_mark("exporting")
        self.assertNotIn("stopping", command("workers"))
        worker.send(signal.SIGTERM)
        self.wait_for(lambda: "stopping" in command("workers"), "a stopping worker")
        waiting = incident.invoice.enqueue()
        for verb in (["health"], ["stats"], ["show", waiting.id]):
            self.assertRegex(command(*verb), "(is|are) stopping")
        for page, words in {"workerprocess": "Stopping.", "queuecontrol": "is stopping."}.items():
            self.assertContains(self.get(f"{page}_changelist"), words)
        health, [row] = as_json("health"), as_json("workers")
        self.assertEqual((health["ok"], len(health["warnings"])), (True, 1))
        self.assertEqual((row["state"], row["stopping"]), ("up", True))

    def work(self):
        """Run the due jobs, and compare the figures."""
        known, began = len(self.marks("attempts")), time.time()
        self.worker(None, "--burst").wait()
        new = [Recorded(*json.loads(line)) for line in self.marks("attempts")[known:]]
        ends = [began, *(one.ended for one in new[:-1])]
        starts = [*(one.began for one in new[1:]), time.time()]
        for one, last_end, next_start in zip(new, ends, starts, strict=True):
            one.least, one.most = one.ended - one.began, next_start - last_end
        self.record += new
        self.assert_figures()

    def deploy(self):
        """Stop a worker with one job snoozed and one running. Only their time counts."""
        began = time.time()
        incident.poll.using(priority=1).enqueue()
        incident.export.enqueue()
        worker = self.worker(None, "--shutdown-timeout", 0.1)
        self.wait_for_mark("exporting")
        worker.stop()
        for one in (incident.poll, incident.export):
            self.untried[one.module_path] = time.time() - began
        self.mark("deployed")
        Job.objects.all().run_now()
        self.work()

    def get(self, name, *args):
        return self.client.get(reverse(f"admin:nobroker_{name}", args=args))

    def page(self, task):
        return self.get("job_task", quote(task))

    def assert_figures(self):
        for task in {one.task for one in self.record}:
            attempts = [one for one in self.record if one.task == task]
            self.assert_metrics(f'nobroker_task_%s_total{{task="{task}"}}', attempts, task)
            self.assert_task_page(task, attempts)
        for queue in {one.queue for one in self.record}:
            attempts = [one for one in self.record if one.queue == queue]
            self.assert_metrics(f'nobroker_%s_total{{queue="{queue}"}}', attempts)
            hour = activity.total(activity.of_queue("default", queue, periods.HOUR))
            self.assertEqual((hour.done, hour.failed, hour.dead), counts(attempts))
            self.assert_total_time(hour.mean_run * len(attempts), attempts)
        self.assert_commands([one for one in self.record if one.queue == "default"])

    def assert_metrics(self, series, attempts, task=None):
        samples, names = scrape(), ("jobs_done", "attempts_failed", "jobs_dead")
        self.assertEqual(tuple(samples[series % name] for name in names), counts(attempts))
        self.assert_total_time(samples[series % "run_seconds"], attempts, task)

    def assert_total_time(self, seconds, attempts, task=None):
        self.assertGreaterEqual(seconds, sum(one.least for one in attempts))
        self.assertLessEqual(seconds, sum(one.most for one in attempts) + self.untried[task])

    def assert_task_page(self, task, attempts):
        page, (done, failed, dead) = unescape(text(self.page(task))), counts(attempts)
        rate = f"{failed / len(attempts):.1%}".replace(".0%", "%")
        now = Counter(self.outcomes(attempts).values())
        self.assertIn(f"Done {done} Failed attempts {failed} Failure rate {rate}", page)
        self.assertIn(f"Jobs that died {dead} ", page)
        self.assertIn(f"Retrying {now['retried']} Blocked 0 Running 0 Dead {now['dead']} ", page)
        self.assertIn(f" {done} {rate} ", text(self.get("job_tasks")))
        counted = task_stats.report("default", periods.HOUR).tasks[task].current
        self.assert_total_time(counted.run_seconds, attempts, task)
        successes = [one for one in attempts if one.outcome == "done"]
        for label, percentile in {"Median": 50, "95th percentile": 95, "Longest": 100}.items():
            seconds, rank = counted.run_time(percentile), ceil(done * percentile / 100) - 1
            self.assertIn(f"{label} {duration(seconds)}", page)
            self.assertGreaterEqual(seconds, 0.87 * sorted(one.least for one in successes)[rank])
            self.assertLessEqual(seconds, 1.13 * sorted(one.most for one in successes)[rank])

    def assert_commands(self, attempts):
        outcomes = self.outcomes(attempts)
        now = Counter(outcomes.values())
        [stats] = [row for row in as_json("stats") if row["queue"] == "default"]
        shown = stats["done"], stats["delayed"], stats["dead"]
        self.assertEqual(shown, (now["done"], now["retried"], now["dead"]))
        causes = as_json("dlq", "--by-error")
        self.assertEqual(sum(cause["jobs"] for cause in causes), now["dead"])
        for cause in causes:
            # The column gives the first death, not the first failure. SQLite keeps milliseconds.
            died = min(one.ended for one in attempts if one.outcome == "dead") - 0.002
            self.assertGreater(
                datetime.fromisoformat(cause["first"]), datetime.fromtimestamp(died, UTC)
            )
            self.assertContains(self.get("deadletter_groups"), "First died")

    def assert_failure_chart_lists(self, jobs):
        chart = self.page(jobs[0].task).context["charts"][1]
        urls = map(unescape, re.findall('href="(.*?)"', chart.drawing))
        listed = {job for url in urls for job in self.client.get(url).context["cl"].result_list}
        self.assertEqual(listed, set(jobs))

    def outcomes(self, attempts):
        """Return the last outcome of each job that hasn't been deleted."""
        return {one.job: one.outcome for one in attempts if one.job not in self.deleted}
