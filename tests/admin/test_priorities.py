"""Changing the priority of many jobs."""

from unittest import mock

from django.test import tag

from django_nobroker import Job, Limit, Queue
from django_nobroker.admin import operations
from django_nobroker.admin.changelist import plans
from django_nobroker.transitions import operate
from tests.support.admin_pages import JOBS, PageTestCase
from tests.support.commands import dead
from tests.support.work import Quiet

TAGS = {"locks"}


class PriorityTests(Quiet, PageTestCase):
    def change(self, priority, query=""):
        data = {"action": "priority", "index": 0, "select_across": 1, "_selected_action": 1}
        fields = dict(self.client.post(JOBS + query, data).context["fields"])
        return self.client.post(JOBS + query, {**fields, "priority": priority}, follow=True)

    def priorities(self):
        return list(Job.objects.order_by("pk").values_list("priority", flat=True))

    def test_waiting_and_dead_jobs_change_but_running_ones_do_not(self):
        dead()
        Queue().enqueue_many(range(2))
        Queue().lease_one()
        self.assertContains(self.change(-5), "The priority of 2 jobs was changed.")
        self.assertEqual(self.priorities(), [-5, 0, -5])

    @tag("lengthy")
    def test_blocked_job_moves_up_in_line_but_keeps_its_limit(self):
        queue = Queue()
        for name in ("first", "second", "urgent"):
            queue.enqueue(name, limit=Limit(1, key="a"))
        running = queue.lease_one()
        self.change(5, "?q=urgent")
        self.assertIsNone(queue.lease_one())
        queue.ack(running)
        self.assertEqual(queue.lease_one().payload, "urgent")

    @tag("lengthy")
    @mock.patch.object(plans, "MOST_IDS", 1)
    @mock.patch.object(operate, "CHUNK", 2)
    @mock.patch.object(operations, "STEP", 0)
    def test_large_selection_changes_in_steps_and_leaves_out_later_jobs(self):
        Queue().enqueue_many(range(3))
        progress = self.change(-5)
        Queue().enqueue(3)
        self.assertContains(self.press(progress, "plan"), "The priority of 3 jobs was changed.")
        self.assertEqual(self.priorities(), [-5, -5, -5, 0])

    @tag("lengthy")
    def test_invalid_priority_changes_nothing(self):
        Queue().enqueue(1)
        for priority in ("", "high", 101):
            self.assertContains(self.change(priority), "errorlist")
        self.assertEqual(self.priorities(), [0])
