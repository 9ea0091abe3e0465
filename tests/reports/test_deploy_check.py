"""Finding jobs that a release could not run."""

import io
from unittest import mock, skipUnless

from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.test import TestCase, tag

from django_nobroker import Batch, Job, Limit, Queue, forget, schedule, tasks
from django_nobroker.models import Schedule
from django_nobroker.reports import deploy_check
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import periodic, schedule_changes
from tests.docs.pages import page
from tests.support.rows import SELDOM, insert

if SUPPORTED:
    from django_nobroker import task
    from tests import task_samples as samples

    @task(limit=Limit(1))
    def limited():
        pass


CALL = '{"args": [], "kwargs": {}}'


def said(**options):
    """Return the output of the command, and its exit code."""
    out = io.StringIO()
    try:
        call_command("nobroker_check", stdout=out, **options)
    except CommandError as error:
        return f"{out.getvalue()}{error}", error.returncode
    return out.getvalue(), 0


@skipUnless(SUPPORTED, "django.tasks came with Django 6.0")
class CheckTests(TestCase):
    def test_runnable_jobs_pass_the_check(self):
        samples.add.enqueue(1)
        samples.tell.enqueue()
        Queue().enqueue(1)
        self.assertEqual(list(deploy_check.unrunnable("default")), [])
        self.assertEqual(said()[1], 0)

    def test_schedule_with_ignored_arguments_is_named_and_passes(self):
        schedule("sums", samples.add, args=[1], every=60)
        schedule("plain", queue="sync", payload={"all": True}, every=60)
        self.assertNotIn("Warning", said()[0])
        Schedule.objects.filter(name="sums").update(payload_text='{"args": [1], "dry_run": true}')
        text, code = said()
        self.assertRegex(text, "Schedule sums .* does not receive 'dry_run'")
        self.assertEqual(code, 0)

    @tag("lengthy")
    def test_subjects_of_a_missing_model_are_named_until_the_manuals_migration_has_run(self):
        for subject in ("clinic.appointment:1", "clinic.appointment:a:b", "auth.user:1", "stock:1"):
            Queue().enqueue(1, subject=subject)
        Queue().enqueue(1, subject="shop.gone:1")
        Job.objects.about("shop.gone:1").cancel()
        text, code = said()
        self.assertEqual((text.count("Warning"), code), (1, 0))
        self.assertIn(
            "2 unfinished job(s) have a subject that starts with 'clinic.appointment:'", text
        )

        with Batch(subject="clinic.appointment:1") as batch:
            Queue().enqueue(1, batch=batch)
        schedule("reminder", queue="default", every=60, subject="clinic.appointment:1")
        recipe = {}
        block = page("docs/how-to/jobs-of-a-model.md").of("python")[-1]
        exec(block.text.replace("clinic.booking", "auth.group"), recipe)
        state = MigrationLoader(None).project_state(
            ("nobroker", "0029_owners_subjects_and_weights")
        )
        recipe["rename_subjects"](state.apps, mock.Mock(connection=connection))
        self.assertNotIn("Warning", said()[0])
        self.assertEqual(Job.objects.filter(subject=Group(pk=1)).count(), 1)
        self.assertEqual([found.id for found in Batch.about(Group(pk=1))], [batch.id])
        self.assertEqual(forget(Group(pk=1))[1]["nobroker.Schedule"], 1)

    def test_missing_tasks_fail_the_check(self):
        for _ in range(3):
            insert(CALL, task="tests.task_samples.nosuch")
        insert(CALL, task="os.system", queue="other")
        found = {(one.queue, one.task): one.count for one in deploy_check.unrunnable("default")}
        self.assertEqual(
            found, {("default", "tests.task_samples.nosuch"): 3, ("other", "os.system"): 1}
        )
        text, code = said()
        self.assertEqual(code, 1)
        self.assertIn("nosuch in queue default: 3 job(s)", text)

    def test_mismatched_arguments_fail_the_check(self):
        samples.add.enqueue(1)
        insert('{"args": []}', task="tests.task_samples.add")
        insert('{"args": [1], "kwargs": {"c": 2}}', task="tests.task_samples.add")
        insert('{"args": ["too much"]}', task="tests.task_samples.tell")
        insert("{broken", task="tests.task_samples.add")
        with mock.patch.object(deploy_check, "CHUNK", 2):
            found = list(deploy_check.unrunnable("default"))
        self.assertEqual([one.count for one in found], [1, 1, 1, 1])
        reasons = " ".join(one.reason for one in found)
        for word in ("missing a required argument", "'c'", "too many", "JSON"):
            self.assertIn(word, reasons)

    def test_stored_schedules_fail_the_check_even_if_paused(self):
        for name in "abc":
            schedule(name, samples.add, args=[1], every=SELDOM)
        self.assertEqual(said()[1], 0)
        schedule_changes.pause_schedule("default", "a")
        Schedule.objects.exclude(pk="c").update(task="tests.task_samples.nosuch")
        Schedule.objects.filter(pk="c").update(payload_text=CALL)
        text, code = said()
        self.assertEqual(code, 1)
        self.assertIn("nosuch in queue default: 2 schedule(s), starting with schedule a.", text)
        self.assertIn("starting with schedule c. missing a required argument", text)

    def test_periodic_setting_is_checked_instead_of_the_rows_that_it_replaces(self):
        def entry(name):
            return {"task": f"tests.task_samples.{name}", "args": [1], "every": SELDOM}

        for name in ("renamed", "removed"):
            schedule(name, **entry("add"))
        Schedule.objects.update(task="tests.task_samples.nosuch", from_settings=True)
        for name, code in (("add", 0), ("nosuch", 1)):
            with self.settings(NOBROKER={"PERIODIC": {"renamed": entry(name)}}):
                self.assertEqual(said()[1], code)

    def test_schedule_under_an_alias_shares_the_limit_of_both_names(self):
        with mock.patch.object(samples, "old_name", limited, create=True):
            schedule("a", "tests.task_samples.old_name", every=SELDOM)
            periodic.run_now("default", "a")
            self.assertEqual(said()[1], 0)
        for key in (limited.module_path, "tests.task_samples.old_name"):
            Queue("other").enqueue(key, limit=Limit(1, key=key), priority=-1)
        self.assertEqual(len(Queue().lease(1)), 1)
        self.assertEqual(Queue("other").lease(2), [])

    def test_finished_jobs_are_not_checked(self):
        insert(
            CALL, task="tests.task_samples.nosuch", state="dead", finished_at="2020-01-01 00:00:00"
        )
        self.assertEqual(said()[1], 0)


class WithoutTasksTests(TestCase):
    @mock.patch.object(tasks, "SUPPORTED", False)
    def test_check_exits_with_2_without_the_tasks_framework(self):
        self.assertEqual(said()[1], 2)
