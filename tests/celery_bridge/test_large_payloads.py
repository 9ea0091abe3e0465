"""Which thread searches a large payload for secrets, and so which outcomes wait for it."""

import threading
from itertools import product
from unittest import mock

from django.test import TransactionTestCase, tag

from django_nobroker import Job, Queue, Reject, Retry
from django_nobroker.masking.redaction import Redactor
from django_nobroker.models import Attempt
from django_nobroker.output.texts import LONG
from tests.support.work import Quiet, work

from .base import BridgeMixin

LARGE = "x " * (LONG // 10)
HUGE = "x " * (LONG // 2)


def raise_error(error):
    raise error


@tag("any-database")
class ThreadTests(BridgeMixin, Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.skip_celery_startup()
        self.readers = set()
        learn = Redactor.learn

        def record_reader(redactor, text, *args):
            if len(text) > len(LARGE):
                self.readers.add(threading.current_thread().name)
            return learn(redactor, text, *args)

        self.enterContext(mock.patch.object(Redactor, "learn", record_reader))

    @tag("lengthy")
    def test_arguments_that_a_celery_retry_keeps_are_not_searched(self):
        @self.app.task(name="index", autoretry_for=(OSError,), shared=False)
        def index(text):
            raise OSError("503")

        index.delay(LARGE)
        index.delay(text=HUGE)
        work(queues=["*"])
        self.assertEqual(self.readers, set())
        messages = Attempt.objects.values_list("message", flat=True)
        self.assertCountEqual(messages, ["OSError: 503"] * 2)

    @tag("lengthy")
    def test_arguments_that_a_celery_retry_drops_are_searched_by_the_completer(self):
        # On the job's thread, a forced shutdown during the search would discard the retry.
        @self.app.task(name="index", bind=True, shared=False)
        def index(task, text):
            raise task.retry(exc=OSError("503"), args=[""])

        index.delay(LARGE)
        work(queues=["*"])
        self.assertEqual(self.readers, {"nobroker-completer"})

    @tag("exhaustive")
    def test_payload_of_a_failure_is_searched_by_the_completer(self):
        # On the job's thread, a forced shutdown during the search would discard the failure.
        for error, attempts in product((OSError("503"), Retry(delay=3600), Reject("no")), (1, 2)):
            with self.subTest(error=error, attempts=attempts):
                self.readers.clear()
                Queue(max_attempts=attempts).enqueue_many([LARGE, HUGE])
                with self.assertLogs("django_nobroker", "INFO"):
                    work(lambda job, error=error: raise_error(error))
                self.assertEqual(self.readers, {"nobroker-completer"})

    @tag("lengthy")
    def test_death_of_a_celery_task_is_saved_before_the_payload_is_searched_again(self):
        # Celery's own log is masked before after_return() is called.
        def after_return(*args):
            self.readers.clear()

        @self.app.task(name="index", acks_late=False, after_return=after_return, shared=False)
        def index(text):
            raise OSError("503")

        index.delay(HUGE)
        with self.assertLogs("django_nobroker", "ERROR"):
            work(queues=["*"])
        self.assertEqual(self.readers, {"nobroker-completer"})
        self.assertEqual(Job.objects.get().state, "dead")

    def test_celery_retry_is_enqueued_if_its_error_cannot_be_masked(self):
        @self.app.task(name="index", autoretry_for=(OSError,), shared=False)
        def index():
            raise OSError("503")

        index.delay()
        with mock.patch.object(Redactor, "learn", side_effect=RecursionError):
            work(queues=["*"])
        self.assertCountEqual(Job.objects.values_list("state", flat=True), ["done", "ready"])
