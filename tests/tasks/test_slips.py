"""Slips that are easy to make with a first task."""

from django.test import TestCase, tag

from django_nobroker import QueueError, policy, task
from django_nobroker.testing import enqueued


@task
def resize(context, width):
    pass


@tag("any-database")
class SlipTests(TestCase):
    def test_missing_context_names_takes_context(self):
        with self.assertRaisesMessage(TypeError, "@task(takes_context=True)"):
            resize.enqueue(100)

    def test_backoff_in_seconds_shows_the_dictionary(self):
        with self.assertRaisesMessage(QueueError, '{"base": 60}'):
            policy(backoff=60)(lambda job: None)

    def test_enqueued_finds_a_task_by_its_path(self):
        result = resize.enqueue(None, 100)
        self.assertEqual([str(job.id) for job in enqueued(resize.module_path)], [result.id])
