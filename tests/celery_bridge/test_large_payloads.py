"""Which thread searches a large payload for secrets, and so which outcomes wait for it."""

import threading
import time
from itertools import product
from unittest import mock

from django.test import TransactionTestCase, tag

from django_nobroker import Job, Queue, Reject, Retry
from django_nobroker.models import Attempt
from django_nobroker.output.texts import LONG
from django_nobroker.values.redaction import Redactor
from django_nobroker.worker import shutdown
from django_nobroker.worker.execution.runner import Runner
from tests.support import DEADLINE
from tests.support.work import Background, Quiet, work, worker

from .base import BridgeMixin

LARGE = "x " * (LONG // 10)
HUGE = "x " * (LONG // 2)


@tag("any-database")
class ThreadTests(BridgeMixin, Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.skip_celery_startup()
        self.runners = set()
        self.readers = set()
        learn = Redactor.learn

        def record_reader(redactor, text, *args):
            if len(text) > len(LARGE):
                self.readers.add(threading.current_thread().name)
            return learn(redactor, text, *args)

        self.enterContext(mock.patch.object(Redactor, "learn", record_reader))

    def raise_error(self, error):
        self.runners.add(threading.current_thread().name)
        raise error

    def test_celery_retry_is_masked_on_the_thread_of_its_job(self):
        @self.app.task(name="index", autoretry_for=(OSError,), shared=False)
        def index(text):
            self.raise_error(OSError("503"))

        index.delay(LARGE)
        index.delay(HUGE)
        work(queues=["*"])
        self.assertEqual(self.readers, self.runners)
        messages = Attempt.objects.values_list("message", flat=True)
        self.assertCountEqual(messages, ["OSError: 503", "OSError"])

    def test_failure_is_saved_before_the_payload_is_searched(self):
        # Otherwise, a kill or a forced shutdown during the search would discard the failure.
        for error, attempts in product((OSError("503"), Retry(delay=3600), Reject("no")), (1, 2)):
            with self.subTest(error=error, attempts=attempts):
                self.readers.clear()
                Queue(max_attempts=attempts).enqueue_many([LARGE, HUGE])
                with self.assertLogs("django_nobroker", "INFO"):
                    work(lambda job, error=error: self.raise_error(error))
                self.assertEqual(self.readers, {"nobroker-completer"})

    def test_death_of_a_celery_task_is_saved_before_the_payload_is_searched_again(self):
        # Celery's own log is masked before after_return() is called.
        def after_return(*args):
            self.readers.clear()

        @self.app.task(name="index", acks_late=False, after_return=after_return, shared=False)
        def index(text):
            self.raise_error(OSError("503"))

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

    def test_forced_shutdown_waits_for_a_celery_retry_to_be_masked(self):
        self.configure(worker_pool="threads")
        searching, stopping = threading.Event(), threading.Event()
        stop = Runner.stop

        @self.app.task(name="index", autoretry_for=(OSError,), shared=False)
        def index():
            raise OSError("503")

        def search_slowly(redactor, *args):
            searching.set()
            stopping.wait(DEADLINE)
            time.sleep(0.1)
            return redactor

        def record_stop(*args):
            stopping.set()
            stop(*args)

        index.delay()
        with (
            mock.patch.object(Redactor, "learn", search_slowly),
            mock.patch.object(Runner, "stop", record_stop),
            mock.patch.object(shutdown, "THREAD_GRACE", DEADLINE),
            Background(worker(queues=["*"], burst=False, shutdown_timeout=0)),
        ):
            self.assertTrue(searching.wait(DEADLINE))
        self.assertCountEqual(Job.objects.values_list("state", flat=True), ["done", "ready"])
