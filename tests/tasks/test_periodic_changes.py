"""Periodic jobs follow the deployed settings and code, whatever was stored before."""

import io
import json
from unittest import mock, skipUnless

from django.core.management import CommandError, call_command
from django.test import TestCase, override_settings, tag
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.django import TestCase as HypothesisTestCase

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Format, Job, PeriodicSetting, Schedule
from django_nobroker.tasks import SUPPORTED, find
from django_nobroker.tasks.periodic import wanted
from django_nobroker.transitions import periodic, schedule_changes
from tests.support.rows import SELDOM, alter
from tests.support.work import Quiet
from tests.support.workbench import Bench

SYNC = {"queue": "sync", "every": SELDOM}
TASK = "tests.task_samples.fail_twice"
needs_tasks = skipUnless(SUPPORTED, "needs the tasks framework")


def deploy(**entries):
    with override_settings(NOBROKER={"PERIODIC": entries}):
        bench = Bench()
        bench.maintenance.tick()
    return bench


def next_slot(bench):
    Schedule.objects.filter(paused_at=None).update(next_at=Ahead(-1))
    bench.make_due()
    bench.maintenance.tick()


def verb(*args):
    out = io.StringIO()
    call_command("nobroker", *args, "--json", stdout=out, stderr=io.StringIO())
    return json.loads(out.getvalue())


def jobs(*columns):
    return list(Job.objects.order_by("pk").values_list(*columns))


@tag("exhaustive")
class DeployTests(Quiet, TestCase):
    def test_job_waiting_in_the_old_queue_is_replaced(self):
        next_slot(deploy(sync={**SYNC, "queue": "snyc"}))
        next_slot(deploy(sync=SYNC))
        self.assertEqual(jobs("queue", "state"), [("snyc", "cancelled"), ("sync", "ready")])

    def test_job_running_in_the_old_queue_is_not_overlapped(self):
        next_slot(deploy(sync={**SYNC, "queue": "old"}))
        Queue("old").lease_one()
        next_slot(deploy(sync=SYNC))
        self.assertEqual(jobs("queue", "state"), [("old", "leased")])

    def test_job_with_the_old_payload_is_replaced_only_if_it_cannot_run(self):
        next_slot(deploy(sync=SYNC))
        bench = deploy(sync={**SYNC, "payload": 2})
        next_slot(bench)
        alter(Job.objects.get(), unknown_since=Now())
        next_slot(bench)
        self.assertEqual(jobs("payload_text", "state"), [("{}", "cancelled"), ("2", "ready")])

    def test_first_schedule_is_rolled_back(self):
        old = deploy()
        deploy(sync=SYNC)
        self.assertLess(max(task.due_at for task in old.maintenance.tasks), float("inf"))
        PeriodicSetting.objects.update(held_until=Ahead(-1))
        next_slot(old)
        self.assertEqual((Schedule.objects.count(), jobs()), (0, []))

    def test_worker_for_an_unrelated_database_warns(self):
        with (
            mock.patch("django_nobroker.sql.database", return_value="other"),
            self.assertLogs("django_nobroker", "WARNING") as logs,
        ):
            deploy(sync=SYNC)
        self.assertIn("does not apply PERIODIC", logs.output[0])

    def test_adopted_copy_runs_only_its_own_schedules(self):
        deploy(own=SYNC)
        deploy(production=SYNC)
        schedule_changes.add_schedule("default", "by hand", {"every": SELDOM, "payload_text": "1"})
        Format.objects.create(key="env:production")
        with self.settings(NOBROKER={"ENVIRONMENT": "staging", "PERIODIC": {"own": SYNC}}):
            verb("adopt", "--yes")
            next_slot(Bench())
        self.assertEqual(jobs("subject"), [("nobroker.schedule:own",)])

    @needs_tasks
    def test_schedule_from_the_admin_follows_its_task(self):
        stale = {"queue": "old", "priority": 5, "max_attempts": 21, "inherits": "queue"}
        call = {"task": TASK, "payload_text": '{"args": [], "kwargs": {}}'}
        schedule_changes.add_schedule(
            "default", "a", {"every": SELDOM, "overlap": True, **call, **stale}
        )
        periodic.run_now("default", "a")
        next_slot(deploy())
        self.assertEqual(jobs("queue", "priority", "max_attempts"), [("default", 5, 2)] * 2)

    @needs_tasks
    def test_code_change_is_stored_and_kept_by_a_worker_without_the_task(self):
        entry = {"task": TASK, "every": SELDOM}
        deploy(a=entry)
        with mock.patch(TASK, find(TASK).using(queue_name="moved")):
            deploy(a=entry)
        with mock.patch.dict("sys.modules", {"tests.task_samples": None}):
            next_slot(deploy(a=entry))
        self.assertEqual(jobs("queue", "max_attempts"), [("moved", 2)])


@override_settings(NOBROKER={"PERIODIC": {"sync": SYNC}})
class VerbTests(Quiet, TestCase):
    def test_list_and_run_before_any_worker_has_started(self):
        [row] = verb("schedules")
        self.assertEqual((row["name"], row["queue"], row["next_at"]), ("sync", "sync", None))
        self.assertEqual(verb("schedules", "--run", "sync")["id"], Job.objects.get().pk)
        self.assertFalse(Schedule.objects.exists())

    def test_run_refuses_an_overlap_and_an_unknown_name(self):
        deploy(sync=SYNC)
        pk = verb("schedules", "--run", "sync")["id"]
        for name, message in {"sync": f"job {pk}, the last run", "snyc": "no periodic job"}.items():
            with self.subTest(name), self.assertRaisesMessage(CommandError, message):
                verb("schedules", "--run", name)
        self.assertEqual(Job.objects.count(), 1)


ENTRIES = st.builds(
    lambda work, times, options: work | times | options,
    st.sampled_from(
        [
            {"queue": "only"},
            {"payload": 1},
            {"payload": 2, "expires": 60},
            {"task": TASK},
            {"task": "tests.task_samples.add", "args": [1]},
            {"task": "tests.task_samples.removed"},
        ]
    ),
    st.sampled_from(
        [{"every": 60}, {"cron": "0 22-6 * * *"}, {"cron": "0 7 * * *", "timezone": "Asia/Tokyo"}]
    ),
    st.fixed_dictionaries(
        {}, optional={"queue": st.just("q"), "priority": st.just(7), "overlap": st.booleans()}
    ),
)


@needs_tasks
class PropertyTests(HypothesisTestCase):
    def install(self, entries):
        PeriodicSetting.objects.update(held_until=Ahead(-1))
        with self.settings(NOBROKER={"PERIODIC": entries}):
            self.assertTrue(schedule_changes.declare("default", wanted("default"), every=10))
        rows = Schedule.objects.order_by("name").values()
        return [row | {"revision": None, "next_at": None} for row in rows]

    @tag("exhaustive")
    @settings(derandomize=True, deadline=None, database=None, max_examples=50)
    @given(st.lists(st.dictionaries(st.sampled_from("ab"), ENTRIES), min_size=2, max_size=5))
    def test_any_sequence_of_settings_ends_like_a_fresh_install(self, releases):
        for entries in releases:
            upgraded = self.install(entries)
        Schedule.objects.all().delete()
        PeriodicSetting.objects.all().delete()
        self.assertEqual(upgraded, self.install(releases[-1]))
