"""Wake-ups: sent once, after the commit, and harmless when they fail."""

from unittest import mock, skipUnless

from django.db import DatabaseError, connection, transaction
from django.test import TransactionTestCase, override_settings
from django.test.utils import CaptureQueriesContext

from django_nobroker import Queue, sql, transitions
from django_nobroker.models import Job
from django_nobroker.transitions import notifications
from tests.support.work import states

HAS_NOTIFICATIONS = sql.dialect(connection).has_notifications


def cancel_and_requeue():
    transitions.cancel(Job.objects.all())
    transitions.requeue(Job.objects.all())


class NotificationCase(TransactionTestCase):
    def setUp(self):
        self.sent = []
        notifications._sent_at.clear()
        if HAS_NOTIFICATIONS:
            dialect = type(sql.dialect(connection))
            patch = mock.patch.object(dialect, "notify", self.notify)
            patch.start()
            self.addCleanup(patch.stop)

    def notify(self, connection, queues):
        self.assertFalse(connection.in_atomic_block, "sent before the commit")
        self.sent.append([notifications.JobNotification.parse(text).name for text in queues])


@skipUnless(HAS_NOTIFICATIONS, "only PostgreSQL has notifications")
class NotifyTests(NotificationCase):
    def test_enqueue_outside_a_transaction_notifies_at_once(self):
        Queue("a").enqueue(1)
        self.assertEqual(self.sent, [["a:0"]])

    def test_transaction_sends_one_notification_for_all_its_queues(self):
        with transaction.atomic():
            for number in range(50):
                Queue("ab"[number % 2]).enqueue(number)
            Queue("c").enqueue_many(range(10))
            self.assertEqual(self.sent, [])
        self.assertEqual(self.sent, [["a:0", "b:0", "c:0"]])

    def test_rolled_back_enqueue_does_not_notify(self):
        with self.assertRaises(ZeroDivisionError), transaction.atomic():
            Queue("a").enqueue(1)
            _ = 1 / 0
        self.assertEqual(self.sent, [])

    def test_savepoint_rollback_keeps_a_later_notification(self):
        with transaction.atomic():
            with self.assertRaises(ZeroDivisionError), transaction.atomic():
                Queue("inner").enqueue(1)
                _ = 1 / 0
            Queue("outer").enqueue(1)
        self.assertEqual(self.sent, [["outer:0"]])

    def test_savepoint_rollback_keeps_an_earlier_notification(self):
        with transaction.atomic():
            Queue("outer").enqueue(1)
            with self.assertRaises(ZeroDivisionError), transaction.atomic():
                Queue("inner").enqueue(1)
                _ = 1 / 0
        [queues] = self.sent
        self.assertIn("outer:0", queues)

    def test_each_transaction_notifies_separately(self):
        for name in "ab":
            notifications._sent_at.clear()
            with transaction.atomic():
                Queue(name).enqueue(1)
        self.assertEqual(self.sent, [["a:0"], ["b:0"]])

    def enqueue_at(self, *instants, queue="a"):
        """Enqueue a job at each of these seconds; return those at which workers were notified."""
        told = []
        for instant in instants:
            self.sent.clear()
            with mock.patch.object(notifications, "monotonic", return_value=instant):
                Queue(queue).enqueue(1)
            told += [instant] * len(self.sent)
        return told

    def test_notifications_are_rate_limited_per_process(self):
        stream = [number / 1000 for number in range(22)]
        self.assertEqual(self.enqueue_at(*stream), [0.0, 0.01, 0.02])

    def test_one_queue_does_not_silence_another(self):
        self.assertEqual(self.enqueue_at(1.0), [1.0])
        self.assertEqual(self.enqueue_at(1.0, queue="b"), [1.0])

    def test_number_of_remembered_queues_is_bounded(self):
        with mock.patch.object(notifications, "MAX_NAMES", 3):
            for number in range(10):
                Queue(f"tenant{number}").enqueue(1)
                self.assertLessEqual(len(notifications._sent_at), 3)
        self.assertEqual(len(self.sent), 10)

    def test_duplicate_key_does_not_notify(self):
        Queue("a").enqueue(1, job_id="key")
        notifications._sent_at.clear()
        Queue("a").enqueue(1, job_id="key")
        self.assertEqual(len(self.sent), 1)

    def test_operator_actions_that_make_jobs_due_notify(self):
        queue = Queue("a")
        queue.enqueue(1, delay=60)
        for act in (
            lambda: transitions.edit(Job.objects.all(), run_now=True),
            lambda: (
                transitions.cancel(Job.objects.all()) and transitions.requeue(Job.objects.all())
            ),
            lambda: transitions.pause("default", "a") and transitions.resume("default", "a"),
        ):
            self.sent.clear()
            notifications._sent_at.clear()
            act()
            self.assertEqual(len(self.sent), 1)

    @override_settings(NOBROKER={"NOTIFY": False})
    def test_notify_setting_turns_notifications_off(self):
        with (
            CaptureQueriesContext(
                connection,
            ) as queries,
            transaction.atomic(),
        ):
            Queue("a").enqueue(1)
        Queue("a").enqueue(2)
        self.assertEqual(self.sent, [])
        self.assertFalse([query for query in queries if "notify" in query["sql"]])

    def test_notification_error_does_not_fail_the_enqueue(self):
        dialect = type(sql.dialect(connection))
        for error in (DatabaseError("no"), ValueError("no")):
            with self.subTest(error), mock.patch.object(dialect, "notify", side_effect=error):
                job = Queue("a").enqueue(1)
                notifications._sent_at.clear()
                with transaction.atomic():
                    second = Queue("a").enqueue(2)
                self.assertEqual(states(job, second), ["ready", "ready"])

    def test_failed_notification_does_not_skip_later_commit_hooks(self):
        later = []
        with (
            mock.patch.object(notifications, "send", side_effect=ValueError("no")),
            self.assertLogs("django.db.backends.base", "ERROR"),
            transaction.atomic(),
        ):
            Queue("a").enqueue(1)
            transaction.on_commit(lambda: later.append(1))
        self.assertEqual(later, [1])

    def test_nothing_is_sent_without_autocommit(self):
        transaction.set_autocommit(False)
        try:
            Queue("a").enqueue(1)
            transaction.commit()
        finally:
            transaction.set_autocommit(True)
        self.assertEqual((self.sent, Queue("a").stats().ready), ([], 1))


@skipUnless(not HAS_NOTIFICATIONS, "the other databases have none")
class UnsupportedTests(TransactionTestCase):
    def test_no_commit_hook_is_added_where_notifications_are_unsupported(self):
        with transaction.atomic():
            Queue("a").enqueue(1)
            self.assertEqual(connection.run_on_commit, [])


@skipUnless(HAS_NOTIFICATIONS, "only PostgreSQL has notifications")
class SessionTests(TransactionTestCase):
    def test_notifications_arrive_unchanged(self):
        dialect = sql.dialect(connection)
        if not dialect.can_listen(connection):
            self.skipTest("this driver delivers notifications in another way")
        told = ["a:0", "it's", "100%s", "'; DROP TABLE nobroker_job; --"]
        session = dialect.listen(connection)
        self.addCleanup(session.close)
        # As after an outage: a worker opens its connection again when it needs it.
        connection.close()
        dialect.notify(connection, told)
        heard = []
        while len(heard) < len(told) and (more := session.wait(10.0)):
            heard += more
        self.assertEqual(heard, told)
