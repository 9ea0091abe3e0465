"""What an enqueue costs. Unlike times, these counts are the same on every machine."""

from datetime import timedelta
from unittest import mock

from django.db import connection
from django.test import TransactionTestCase, override_settings
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_nobroker import Job, Queue, policy, task
from django_nobroker.backend import NobrokerBackend
from django_nobroker.tasks.framework import InvalidTask
from tests.support.dialects import IS_PLAIN

BACKEND = "django_nobroker.backend.NobrokerBackend"


@task
def plain(number):
    pass


@task(max_attempts=5, timeout=30, on_dead=plain, typed=True, expires=60)
def with_policy(number: int):
    pass


def statements(function):
    """Return the first word of each statement that a call sends, except transaction control."""
    # The first call may read the server's settings.
    function()
    with CaptureQueriesContext(connection) as queries:
        function()
    words = [query["sql"].split()[0] for query in queries]
    return [word for word in words if word not in {"BEGIN", "COMMIT", "SAVEPOINT", "RELEASE"}]


@override_settings(NOBROKER={"NOTIFY": False})
class StatementTests(TransactionTestCase):
    def setUp(self):
        if IS_PLAIN:
            self.skipTest("The plain ORM path inserts one row at a time.")
        # MySQL has no RETURNING. It takes a query for the times, and one for the step between ids.
        self.select = [] if connection.features.can_return_columns_from_insert else ["SELECT"]

    def test_payload_is_one_insert(self):
        self.assertEqual(statements(lambda: Queue().enqueue(1, subject="a", delay=5)), ["INSERT"])

    def test_payloads_in_bulk_are_one_insert(self):
        found = statements(lambda: Queue().enqueue_many(range(100)))
        self.assertEqual(found, ["INSERT", *self.select])

    def test_task_is_one_insert(self):
        for one in (plain, with_policy, plain.using(subject="a", priority=5)):
            with self.subTest(one):
                found = statements(lambda one=one: one.enqueue(1))
                self.assertEqual(found, ["INSERT", *self.select])

    def test_tasks_in_bulk_are_one_insert(self):
        calls = [([number], {}) for number in range(100)]
        for one in (plain, with_policy):
            with self.subTest(one):
                found = statements(lambda one=one: one.enqueue_many(calls))
                self.assertEqual(found, ["INSERT", *2 * self.select])

    def test_results_in_bulk_have_the_ids_and_times_of_their_rows(self):
        results = plain.enqueue_many([([number], {}) for number in range(3)])
        self.assertEqual(
            [(result.id, result.enqueued_at, result.args) for result in results],
            [(str(j.id), j.created_at, j.payload["args"]) for j in Job.objects.order_by("id")],
        )


class ResolvedOptionsTests(TransactionTestCase):
    def max_attempts(self, one):
        return Job.objects.get(id=one.enqueue(1).id).max_attempts

    def test_task_is_validated_once_for_many_enqueues(self):
        copy = plain.using(priority=1)
        with mock.patch.object(NobrokerBackend, "validate_task") as validate:
            for number in range(3):
                copy.enqueue(number)
        validate.assert_called_once()

    def test_changed_queue_settings_apply_to_the_next_enqueue(self):
        self.assertEqual(self.max_attempts(plain), 21)
        with self.settings(NOBROKER={"MAX_ATTEMPTS": 3}):
            self.assertEqual(self.max_attempts(plain), 3)
        self.assertEqual(self.max_attempts(plain), 21)

    def test_changed_backend_settings_apply_to_the_next_enqueue(self):
        plain.enqueue(1)
        with self.settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["other"]}}):
            self.assertRaises(InvalidTask, plain.enqueue, 1)

    def test_replaced_policy_applies_to_the_next_enqueue(self):
        plain.enqueue(1)
        self.addCleanup(vars(plain.func).clear)
        with self.assertWarnsMessage(RuntimeWarning, "also change the task"):
            policy(max_attempts=2)(plain.func)
        self.assertEqual(self.max_attempts(plain), 2)

    def test_expiry_is_compared_with_run_after_at_each_enqueue(self):
        run_after = timezone.now() + timedelta(hours=1)
        later = plain.using(run_after=run_after, expires=60)
        later.enqueue(1)
        with mock.patch("time.time", return_value=run_after.timestamp() - 30):
            job = Job.objects.get(id=later.enqueue(1).id)
        self.assertAlmostEqual(job.available_at, run_after, delta=timedelta(milliseconds=1))

    def test_copy_does_not_inherit_the_options_of_its_original(self):
        plain.enqueue(1)
        job = Job.objects.get(id=plain.using(subject="a").enqueue(1).id)
        self.assertEqual(job.subject, "a")
