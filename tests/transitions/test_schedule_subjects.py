"""A schedule's job has its task's subject, and the schedule still finds it."""

from unittest import skipUnless

from django.test import TestCase, tag

from django_nobroker import Job, schedule, task, unschedule
from django_nobroker.models import Schedule
from django_nobroker.tasks import SUPPORTED
from django_nobroker.tasks.periodic import Wanted, columns_of
from django_nobroker.transitions import periodic, schedule_changes
from tests.support.commands import nobroker
from tests.support.rows import SELDOM
from tests.support.work import Quiet

TAGS = ["locks"]

if SUPPORTED:

    @task(subject="account:{account[id]}")
    def pull(account=None):
        pass


def run(name, *args):
    schedule(name, pull, args=args, every=SELDOM)
    periodic.run_now("default", name)
    return Job.objects.latest("pk")


@skipUnless(SUPPORTED, "needs Django's task framework")
class ScheduleSubjectTests(Quiet, TestCase):
    def test_job_is_found_by_its_subject_and_by_its_schedule_alone(self):
        job, other = run("pull", {"id": 7}), run("pull 2", {"id": 8})
        self.assertEqual(list(Job.objects.about("nobroker.schedule:pull")), [job])
        self.assertEqual(list(Job.objects.about("nobroker.schedule:pull 2")), [other])
        self.assertEqual(Job.objects.about("account:7").cancel(), 1)
        self.assertEqual(Job.objects.about("nobroker.schedule:pull 2").cancel(), 1)

    def test_jobs_are_found_after_their_schedule_has_moved_or_gone(self):
        jobs = Job.objects.about("nobroker.schedule:pull")
        self.assertFalse(jobs.exists())
        job = run("pull", {"id": 7})
        schedule("pull", pull, args=[{"id": 7}], every=SELDOM, queue="mail")
        self.assertEqual(list(jobs), [job])
        unschedule("pull")
        self.assertEqual(jobs.cancel(), 1)

    def test_schedule_whose_arguments_do_not_fit_the_subject_runs(self):
        self.assertEqual(run("pull").subject, "nobroker.schedule:pull")

    @tag("lengthy")
    def test_new_schedules_wait_for_the_jobs_that_were_run_by_hand(self):
        entry = {"task": f"{__name__}.pull", "args": [{"id": 7}], "every": SELDOM}
        entries = dict.fromkeys(["pull", "pull 2", *map(str, range(periodic.CHUNK))], entry)
        with self.settings(NOBROKER={"PERIODIC": entries}):
            for name in ("pull", "pull 2"):
                nobroker("schedules", "--run", name)
            wanted = Wanted({name: columns_of(entry, name) for name in entries})
            schedule_changes.declare("default", wanted, every=10)
        waiting = Schedule.objects.exclude(last_job=None).order_by("name")
        self.assertEqual(
            [one.last_job for one in waiting], [job.pk for job in Job.objects.order_by("pk")]
        )
