"""The threads of a worker."""

import threading
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.worker.runtime.threads import WorkerThread
from tests.support.work import DEADLINE


class JoinTests(SimpleTestCase):
    def test_thread_that_another_one_is_starting_can_be_joined(self):
        work = mock.Mock()
        thread = WorkerThread("starting", work, self.fail)
        # A new thread sets its ident before it counts as started.
        with mock.patch.object(WorkerThread, "ident", 1):
            thread.join(DEADLINE)
        work.assert_not_called()

    def test_running_thread_is_waited_for(self):
        thread = WorkerThread("running", lambda: threading.Event().wait(0.05), self.fail)
        thread.start()
        thread.join(DEADLINE)
        self.assertFalse(thread.is_alive())
