"""nobroker pause, throttle and resume, for a task."""

from io import StringIO

from django.test import tag

from django_nobroker.models import KeyControl, QueueControl
from django_nobroker.reports.task_controls import held_tasks
from django_nobroker.testing import run_due
from tests.support.commands import VerbCase, as_json, nobroker
from tests.support.ledger import LedgerMixin
from tests.task_samples import add

TASK = add.module_path


def warnings(*args):
    nobroker(*args, stderr=(stderr := StringIO()))
    return stderr.getvalue()


class TaskControlTests(VerbCase):
    @tag("exhaustive")
    def test_pause_throttle_and_resume(self):
        add.enqueue(1)
        self.assertEqual(as_json("pause", "--task", TASK), {"paused": [TASK]})
        self.assertEqual(run_due().succeeded, 0)
        self.assertIsNone(as_json("keys")[0]["capacity"])
        self.assertEqual(as_json("throttle", "--task", TASK, 2), {"throttled": [TASK], "count": 2})
        self.assertEqual(run_due().succeeded, 1)
        self.assertEqual(as_json("keys")[0]["notes"], ["throttled"])
        self.assertEqual(as_json("resume", "--task", TASK), {"resumed": [TASK], "not_paused": []})
        self.assertEqual(as_json("resume", "--task", TASK), {"resumed": [], "not_paused": [TASK]})

    @tag("exhaustive")
    def test_show_and_list_name_the_pause_before_and_after_the_job_is_held(self):
        job = add.enqueue(1)
        nobroker("pause", "--task", TASK, "--for", 7200)
        for _ in range(2):
            why = as_json("show", job.id)["why"]
            self.assertRegex(why[0], "The task was paused .*ago. The pause ends in")
            self.assertNotIn("2,147", nobroker("show", job.id))
            self.assertIn(f"{TASK}: The task was paused", warnings("list"))
            run_due()

    @tag("lengthy")
    def test_mistakes_change_nothing(self):
        for *args, message in (
            ("pause", "Give either"),
            ("resume", "default", "--task", TASK, "Give either"),
            ("pause", "default", "--for", 0, "length of a pause"),
            ("pause", "default", TASK, f"nobroker pause --task {TASK}"),
            ("pause", "--task", "add", "full name"),
            ("resume", "--task", f"{TASK}d", "does not define it"),
            ("throttle", "--task", TASK, 0, "count of a throttle"),
        ):
            with self.subTest(args):
                self.assertIn(message, self.refused(*args))
        self.assertFalse(KeyControl.objects.exists() or QueueControl.objects.exists())

    def test_short_name_is_refused_with_the_full_path(self):
        add.enqueue(1)
        for args in (["pause"], ["resume"], ["throttle", 2]):
            with self.subTest(args):
                self.assertIn(f"Did you mean --task {TASK}?", self.refused(*args, "--task", "add"))
        self.assertNotIn("Did you mean", self.refused("throttle", 0, "--task", TASK))

    def test_handler_is_refused_with_its_queue(self):
        with self.settings(NOBROKER={"QUEUES": {"mail": {"HANDLER": "shop.send"}}}):
            self.assertIn("nobroker pause mail", self.refused("pause", "--task", "shop.send"))

    def test_short_name_of_a_task_pauses_a_queue_with_a_warning(self):
        add.enqueue(1)
        self.assertIn(f"The task {TASK} is not paused", warnings("pause", "add"))
        self.assertEqual(QueueControl.objects.get().queue, "add")

    def test_queue_that_is_named_like_a_task_can_be_paused(self):
        add.using(queue_name=TASK).enqueue(1)
        self.assertEqual(as_json("pause", TASK)["paused"], [TASK])


@tag("exhaustive")
class DatabaseTests(LedgerMixin, VerbCase):
    def held(self):
        return [alias for alias in ("default", "ledger") if held_tasks(alias)]

    def test_task_is_changed_in_every_database(self):
        self.assertEqual(warnings("pause", "--task", TASK), "")
        self.assertEqual(self.held(), ["default", "ledger"])
        nobroker("resume", "--task", TASK)
        self.assertEqual(self.held(), [])

    def test_pause_in_one_database_names_the_other(self):
        self.assertIn("“default”", warnings("pause", "--task", TASK, "--database", "ledger"))
        self.assertEqual(self.held(), ["ledger"])
