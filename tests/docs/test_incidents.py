"""The commands of the guide to incidents, and those that it links to, have their effects."""

import re
import shlex
import sys
from datetime import datetime, timedelta
from io import StringIO
from types import ModuleType
from unittest import mock

from django.test import TestCase, tag
from django.utils import timezone

from django_nobroker import Job, Queue, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.management.base import Verb
from django_nobroker.testing import run_due
from tests.support.commands import nobroker
from tests.support.work import Quiet

from .pages import page

SHOP = """
from django_nobroker import task

@task
def charge(order=0): pass

@task
def newsletter(): pass

@task(queue_name="reports")
def report(): pass
"""


def section(heading):
    return page("docs/how-to/incidents.md").text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def commands(heading):
    """Return the arguments of each command in a section."""
    lines = re.findall(r"\$ python3 manage.py nobroker (.*)", section(heading))
    return [shlex.split(line) for line in lines]


def inline_commands(heading, **values):
    """Return the arguments of each command in a section's prose, with values for placeholders."""
    lines = re.findall(r"`nobroker (.*?)`", section(heading))
    return [[values.get(word, word) for word in line.split()] for line in lines]


def inline_command(heading, **values):
    [arguments] = inline_commands(heading, **values)
    return arguments


def follow(heading):
    for arguments in commands(heading):
        nobroker(*arguments)


def follow_reference(verb):
    """Run the example of a verb in the reference of commands."""
    text = page("docs/reference/commands.md").text
    [line] = re.findall(rf"(?:manage.py |`)nobroker ({verb} [^`\n]+)", text)
    nobroker(*shlex.split(line))


class IncidentGuideTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        shop = sys.modules["shop.tasks"] = ModuleType("shop.tasks")
        self.addCleanup(sys.modules.pop, "shop.tasks")
        exec(SHOP, vars(shop))
        self.charge, self.newsletter, self.queue = shop.charge, shop.newsletter, Queue()
        self.report = shop.report
        self.enterContext(mock.patch.object(Verb, "ask"))

    def leased(self):
        return [job.task.removeprefix("shop.tasks.") for job in self.queue.lease(10)]

    @tag("lengthy")
    def test_task_is_stopped_and_resumed_gradually(self):
        self.charge.enqueue_many([((), {})] * 5)
        self.newsletter.enqueue()
        pause, _ = commands("Stop one task")
        nobroker(*pause)
        self.assertEqual(self.leased(), ["newsletter"])
        follow("Resume it gradually")
        self.assertEqual(self.leased(), ["charge"] * 2)
        nobroker(*inline_command("Resume it gradually"))
        self.assertEqual(self.leased(), ["charge"] * 3)

    @tag("lengthy")
    def test_jobs_that_expired_during_a_pause_are_retried(self):
        expired, earlier = self.charge.using(expires=60).enqueue_many([((), {})] * 2)
        self.queue.cancel(id=self.charge.enqueue().id)
        Job.objects.filter(pk__in=[expired.id, earlier.id]).update(expires_at=Ahead(-1))
        run_due()
        self.assertEqual(Job.objects.filter(state="cancelled").count(), 3)
        pause = datetime(2027, 1, 1, 12, 30, tzinfo=timezone.get_current_timezone())
        Job.objects.update(finished_at=pause)
        Job.objects.filter(pk=earlier.id).update(finished_at=pause - timedelta(days=1))
        _, retry = commands("Stop one task")
        nobroker(*retry, stderr=StringIO())
        self.assertEqual(str(Job.objects.get(state="ready").pk), expired.id)

    @tag("lengthy")
    def test_cancellation_in_the_admin_is_undone_without_the_running_job(self):
        self.charge.enqueue_many([((), {})] * 3)
        running = self.queue.lease_one()
        transitions.cancel(Job.objects.all())
        values = {"TASK": "shop.tasks.charge", "START": "2020-01-01", "END": "2999-01-01"}
        nobroker(*inline_command("Undo a cancellation", **values), stderr=StringIO())
        self.assertEqual(Job.objects.get(state="cancelled").pk, running.pk)

    def test_urgent_job_overtakes_a_flood(self):
        self.newsletter.enqueue_many([((), {})] * 20)
        self.charge.enqueue()
        nobroker(*inline_command("Get urgent jobs past a flood"))
        self.assertEqual(self.leased(), ["charge", "newsletter"])

    @tag("lengthy")
    def test_only_one_customers_jobs_are_cancelled_and_restored(self):
        later = self.charge.using(run_after=timezone.now() + timedelta(days=30))
        for customer in (42, 420):
            later.using(subject=f"shop.customer:{customer}").enqueue()
        [cancel] = commands("Cancel many jobs")
        nobroker(*cancel, stderr=(said := StringIO()))
        self.assertEqual(Job.objects.get(state="cancelled").subject, "shop.customer:42")
        nobroker(*shlex.split(said.getvalue().partition("manage.py nobroker ")[2]))
        self.assertEqual(Job.objects.delayed().count(), 2)

    def test_task_runs_by_hand(self):
        follow_reference("enqueue")
        self.assertEqual(run_due().succeeded, 1)

    @tag("lengthy")
    def test_nothing_runs_in_a_paused_queue(self):
        self.charge.enqueue()
        runs = []
        for arguments in inline_commands("Stop everything for maintenance", QUEUE="default"):
            nobroker(*arguments)
            runs.append(run_due().succeeded)
        self.assertEqual(runs, [0, 1])

    @tag("lengthy")
    def test_retries_of_dead_jobs_stay_spread(self):
        self.charge.enqueue_many([((), {})] * 10)
        Job.objects.update(max_attempts=1)
        retrying = self.charge.enqueue()
        for job in self.queue.lease(11):
            self.queue.nack(job, error="503", delay=3600)
        outage = datetime(2027, 1, 1, 12, 30, tzinfo=timezone.get_current_timezone())
        Job.objects.filter(state="dead").update(finished_at=outage)
        earlier, later = Job.objects.dead()[:2]
        Job.objects.filter(pk=earlier.pk).update(finished_at=outage - timedelta(days=2))
        Job.objects.filter(pk=later.pk).update(finished_at=outage + timedelta(hours=1))
        follow("Retry after an outage")
        self.assertCountEqual(Job.objects.dead(), [earlier, later])
        self.assertTrue(Job.objects.due().filter(pk=retrying.id).exists())
        self.assertTrue(Job.objects.delayed().exists())

    def test_only_done_jobs_of_one_task_are_deleted(self):
        self.report.enqueue()
        kept = [self.charge.using(queue_name="reports").enqueue().id]
        run_due()
        kept.append(self.report.enqueue().id)
        follow_reference("purge")
        self.assertCountEqual([str(job.pk) for job in Job.objects.all()], kept)
