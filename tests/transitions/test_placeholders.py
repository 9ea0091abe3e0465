"""Placeholders in a `job_id` and a subject."""

import random
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock, skipUnless

from django.contrib.auth.models import Permission, User
from django.db import connection, transaction
from django.test import TestCase, override_settings, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Batch, Job, KeyTaken, Limit, Queue, QueueError, task
from django_nobroker.db.clock import Ahead
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import job_ids
from tests.support.commands import as_json
from tests.support.dialects import needs_own_sql

TAGS = ["locks", "writes", "inserts"]
USERS = [([1], {}), ([], {"user_id": 2}), ([3], {})]


def announce(user_id, kind="news", api_key=None):
    pass


if SUPPORTED:

    @task(takes_context=True)
    def mail(context, user_id, kind="news", api_key=None):
        return context.job.subject

    @task(job_id="digest:{user_id}", subject="auth.User:{user_id}")
    def digest(user_id):
        pass


def stored(column):
    return list(Job.objects.order_by("pk").values_list(column, flat=True))


@skipUnless(SUPPORTED, "needs a tasks framework")
class JobIdTests(TestCase):
    def test_each_call_gets_its_own_key(self):
        for user_id in (1, 2, 1):
            mail.using(job_id="{kind}:{user_id}").enqueue(user_id)
        Queue().enqueue({"order": {"id": 7}}, job_id="order:{order[id]}")
        self.assertEqual(stored("job_id"), ["news:1", "news:2", "order:7"])

    def test_enqueue_many_returns_the_existing_jobs_in_their_places(self):
        second = digest.enqueue(2)
        with Batch() as batch:
            results = digest.using(batch=batch, priority=5).enqueue_many(USERS)
        self.assertEqual(stored("job_id"), ["digest:2", "digest:1", "digest:3"])
        self.assertEqual([result.id == second.id for result in results], [False, True, False])
        self.assertEqual(batch.progress().total, 3)

    def test_enqueue_many_keeps_the_order_around_taken_and_repeated_keys(self):
        digest.enqueue(3)
        results = digest.enqueue_many([([n], {}) for n in (1, 2, 3, 4, 5, 1, 6)])
        keys = dict(Job.objects.values_list("pk", "job_id"))
        self.assertEqual("".join(keys[int(result.id)][-1] for result in results), "1234516")
        self.assertEqual(stored("job_id"), [f"digest:{n}" for n in "312456"])

    @mock.patch.object(job_ids, "MOST_RIVALS", 0)
    def test_enqueue_many_returns_a_job_that_took_a_key_since_it_looked(self):
        second = digest.enqueue(2)
        outdated = [job_ids.Use.FREE] * 3, {}
        with mock.patch.object(job_ids, "plan", return_value=outdated), Batch() as batch:
            results = digest.using(batch=batch).enqueue_many(USERS)
        self.assertEqual(stored("job_id"), ["digest:2", "digest:1", "digest:3"])
        self.assertEqual((results[1].id, batch.progress().total), (second.id, 3))

    @tag("lengthy")
    def test_enqueue_many_does_the_same_as_single_calls(self):
        def history(enqueue_all, numbers):
            with transaction.atomic():
                ids = [digest.enqueue(n).id for n in range(0, 20, 2)]
                Job.objects.filter(pk__in=ids[:3]).cancel()
                Job.objects.filter(pk__in=ids[3:5]).update(expires_at=Ahead(-60))
                Job.objects.filter(pk__in=ids[5:7]).update(expires_at=Ahead(3600))
                results = enqueue_all(numbers)
                order = stored("pk")
                places = [order.index(int(result.id)) for result in results]
                outcome = places, stored("job_id"), stored("state")
                transaction.set_rollback(True)
            return outcome

        for seed in range(2):
            numbers = random.Random(seed).choices(range(20), k=30)
            self.assertEqual(
                history(lambda some: digest.enqueue_many([([n], {}) for n in some]), numbers),
                history(lambda some: [digest.enqueue(n) for n in some], numbers),
            )

    @tag("lengthy")
    @needs_own_sql
    @override_settings(NOBROKER={"QUEUES": {"default": {"GATES": {"ordered": "all"}}}})
    def test_free_taken_and_repeated_keys_take_no_statement_for_each_job(self):
        even, every = [*range(0, 100, 2)], [*range(100)]
        for numbers in (even, even, every * 2):
            with CaptureQueriesContext(connection) as queries:
                digest.using(expires=3600).enqueue_many([([n], {}) for n in numbers])
            self.assertLess(len(queries), 25 if connection.vendor == "mysql" else 20)
        self.assertEqual(stored("job_id"), [f"digest:{n}" for n in even + every[1::2]])

    @override_settings(NOBROKER={"QUEUES": {"default": {"GATES": {"ordered": "{kind[shop]}"}}}})
    def test_call_that_lacks_an_argument_of_a_gate_leaves_it_to_the_others(self):
        calls = [([1, {"shop": 7}], {}), ([2, {}], {}), ([3, {"shop": 7}], {})]
        with self.assertLogs("django_nobroker", "WARNING"):
            mail.using(job_id="{user_id}").enqueue_many(calls)
        self.assertEqual([bool(gated) for gated in stored("gated")], [True, False, True])

    def test_command_counts_only_the_new_jobs_of_a_file(self):
        digest.enqueue(2)
        file = Path(self.enterContext(TemporaryDirectory()), "users.csv")
        file.write_text("user_id\n1\n2\n3\n1\n")
        said = as_json("enqueue", "--task", digest.module_path, "--file", str(file))
        self.assertEqual((said["enqueued"], Job.objects.count()), (2, 3))

    def test_enqueue_many_writes_nothing_if_one_key_is_taken(self):
        Queue().enqueue(None, job_id="digest:3")
        self.assertRaises(KeyTaken, digest.enqueue_many, USERS)
        self.assertEqual(stored("job_id"), ["digest:3"])

    def test_braces_that_name_no_parameter_stay_text(self):
        keys = ["{userid}", "{{user_id}}", '{"a": 1}', "{", "}{}", "{0.__class__}"]
        for key in keys:
            mail.using(job_id=key).enqueue(1)
        self.assertEqual(stored("job_id"), keys)
        with self.assertRaisesMessage(QueueError, "identifies a single job"):
            mail.using(job_id="news:{userid}").enqueue_many(USERS)

    def test_attributes_and_widths_are_refused(self):
        for key in ("{user_id.__class__}", "{user_id:>999999999}", "{user_id!r}"):
            with self.subTest(key), self.assertRaisesMessage(QueueError, "Write {user_id} or"):
                mail.using(job_id=key).enqueue(1)

    def test_long_and_unprintable_values_give_distinct_keys(self):
        for value in ("x" * 300, "x" * 301, "\0", "", "\0"):
            mail.using(job_id="{user_id}").enqueue(value)
        self.assertEqual(Job.objects.count(), 4)

    def test_secret_is_not_stored_in_the_key_or_the_subject(self):
        mail.using(job_id="{api_key}", subject="{api_key}").enqueue(1, api_key="made-up")
        self.assertNotIn("made-up", str(stored("job_id") + stored("subject")))

    @override_settings(NOBROKER={"SECRET_KEYS": ["region"]})
    def test_ids_and_the_projects_words_keep_their_values(self):
        payload = {"token_id": "a1", "session": 7, "region": "eu"}
        Queue().enqueue(payload, job_id="{token_id}:{session}:{region}")
        self.assertEqual(stored("job_id"), ["a1:7:eu"])


@skipUnless(SUPPORTED, "needs a tasks framework")
class SubjectTests(TestCase):
    SUBJECTS = ["auth.user:1", "auth.user:2", "auth.user:3"]

    def test_each_job_gets_its_own_subject(self):
        for gates in ({}, {"limit": Limit(1)}):
            Job.objects.all().delete()
            mail.using(subject="auth.user:{user_id}", **gates).enqueue_many(USERS)
            self.assertEqual(stored("subject"), self.SUBJECTS)

    def test_payload_fills_in_the_subject(self):
        jobs = Queue().enqueue_many([{"id": n} for n in (1, 2, 3)], subject="auth.user:{id}")
        self.assertEqual([job.subject for job in jobs], self.SUBJECTS)

    def test_jobs_of_one_user_can_be_cancelled(self):
        digest.enqueue_many(USERS)
        self.assertEqual(Job.objects.about(User(pk=2)).cancel(), 1)
        self.assertEqual(stored("state"), ["ready", "cancelled", "ready"])

    @needs_own_sql
    def test_subjects_take_no_statement_for_each_job(self):
        with CaptureQueriesContext(connection) as queries:
            mail.using(subject="user:{user_id}").enqueue_many([([n], {}) for n in range(100)])
        self.assertLess(len(queries), 10)

    def test_misspelt_name_is_refused_before_the_commit(self):
        for enqueue in ("enqueue", "enqueue_on_commit"):
            with self.assertRaisesMessage(QueueError, "{userid} in 'user:{userid}' is not an"):
                getattr(mail.using(subject="user:{userid}"), enqueue)(1)

    def test_other_braces_stay_text(self):
        texts = ["search:{}", '{"a": 1}', "{3F2504E0-4F89-11D3-9A0C-0305E82C3301}", "{{user_id}}"]
        for subject in (*texts, Permission(pk="{x}")):
            mail.using(subject=subject).enqueue(1)
        self.assertEqual(stored("subject"), [*texts, "auth.permission:{x}"])

    def test_stored_subject_is_not_filled_in_again(self):
        result = mail.using(subject="user:{user_id}").enqueue("{kind}")
        mail.get_result(result.id).task.using(priority=1).enqueue(1)
        self.assertEqual(stored("subject"), ["user:{kind}"] * 2)

    @override_settings(TASKS={"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}})
    def test_immediate_backend_fills_it_in(self):
        self.assertEqual(mail.using(subject="user:{user_id}").enqueue(1).return_value, "user:1")


@skipUnless(SUPPORTED, "needs a tasks framework")
class DecoratorTests(TestCase):
    def test_misspelt_name_is_refused_at_import(self):
        for option in ("job_id", "subject"):
            with self.assertRaisesMessage(QueueError, "is not an argument of announce"):
                task(announce, **{option: "user:{userid}"})

    def test_job_id_that_all_calls_would_share_is_refused(self):
        with self.assertRaisesMessage(QueueError, "every call of announce() would be a duplicate"):
            task(announce, job_id="news")
