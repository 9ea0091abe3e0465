"""A network that fails: it breaks connections, or it says nothing any more."""

import signal

from django.db import connection

from django_nobroker import Job

from .programs.proxy import Proxy
from .stage import QUICK, ProcessTestCase

TAGS = ["faults"]


class NetworkCase(ProcessTestCase):
    """Starts workers that reach their server `through` a proxy."""

    def setUp(self):
        super().setUp()
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        settings = connection.settings_dict
        self.proxy = Proxy(settings["HOST"], settings["PORT"])
        self.addCleanup(self.proxy.close)
        self.through = {"HOST": "127.0.0.1", "PORT": str(self.proxy.port)}


class StalledTests(NetworkCase):
    """No connection ends, and no answer comes."""

    nobroker = QUICK | {"VISIBILITY_TIMEOUT": 1.0}

    def test_signal_stops_an_idle_worker(self):
        # It has never had a job: for the answer to what it settles it would wait.
        worker = self.worker("note", database=self.through)
        self.wait_until_said(worker, "Ctrl-C stops it")
        # Sessions that are set up: until then MySQL's driver waits for up to a minute.
        self.wait_for(self.is_polling, "the claimer and maintenance to poll")
        self.proxy.stall()
        # The claimer and the maintenance thread; the completer has nothing to ask.
        self.wait_for(lambda: len(self.proxy.waiting) > 1, "a worker that waits for answers")
        worker.stop()
        self.assertNotIn("Traceback", worker.said)

    def is_polling(self):
        """Return whether the connection that the worker's threads share is past its setup."""
        return any(self.proxy.said[client] > 12 for client, _ in self.proxy.pairs)

    def test_worker_recovers_from_a_failover_with_silent_connections(self):
        patient = self.nobroker | {"VISIBILITY_TIMEOUT": 60.0}
        self.queue.enqueue("job")
        worker = self.worker("hang", "-c", 2, database=self.through, nobroker=patient)
        self.wait_for_mark("started")
        self.proxy.lose()
        self.mark("go")
        # Leased on a new connection, as the other one is settled.
        self.queue.enqueue("next")
        self.wait_for_states(done=2)
        self.assertIn("no response for 8 s", worker.said)
        worker.stop()
        self.assertEqual(worker.totals["lost leases"], 0)
        self.assertEqual({job.attempts for job in Job.objects.all()}, {1})

    def test_a_second_signal_ends_a_busy_worker(self):
        self.queue.enqueue("job")
        worker = self.worker("hang", database=self.through)
        self.wait_for_mark("started")
        self.proxy.stall()
        worker.send(signal.SIGTERM)
        self.wait_until_said(worker, "Waiting for 1 running job")
        worker.force()
        self.assertEqual(self.states(), {"leased": 1})
        self.worker("note")
        self.wait_for_states(done=1)

    def test_a_handler_learns_that_its_lease_can_no_longer_be_renewed(self):
        """Only the renewal is held up: the claimer's statements still come through."""
        self.queue.enqueue("job")
        worker = self.worker("notice_loss_first", database=self.through)
        self.wait_for_mark("started")
        # The only statement that renews a lease and changes nothing else.
        is_mariadb = getattr(connection, "mysql_is_mariadb", False)
        self.proxy.stall(b"FOR UPDATE NOWAIT" if is_mariadb else b"SKIP LOCKED")
        self.wait_for_mark("noticed")
        self.assertEqual(self.marks("noticed"), ["True"])
        other = self.worker("notice_loss_first")
        self.wait_for_states(done=1)
        other.stop()
        # The completer may have to say the same word.
        self.proxy.mend()
        self.mark("go")
        self.wait_until_said(worker, "came too late")
        self.assertEqual(worker.said.count("lease lost because it expired before"), 1)
        worker.stop()
        self.assertEqual(worker.totals["lost leases"], 1)
        self.assertEqual(Job.objects.get().attempts, 2)


class CutOffTests(NetworkCase):
    def test_a_worker_that_is_cut_off_notices_that_its_lease_has_run_out(self):
        self.queue.enqueue("job")
        worker = self.worker("notice_loss_first", database=self.through)
        self.wait_for_mark("started")
        self.proxy.cut()
        self.wait_for_mark("noticed")
        other = self.worker("notice_loss_first")
        self.wait_for_states(done=1)
        other.stop()
        self.proxy.mend()
        self.mark("go")
        self.wait_until_said(worker, "reconnected to the database")
        worker.stop()
        self.assertEqual(worker.totals["lost leases"], 1)
        self.assertEqual(worker.said.count("expired before it could be renewed"), 1)
        self.assertEqual(self.marks("noticed"), ["True"])
        self.assertEqual(Job.objects.get().attempts, 2)

    def test_worker_resumes_when_its_server_returns(self):
        worker = self.worker("note", database=self.through)
        self.queue.enqueue("before")
        self.wait_for_states(done=1)
        self.proxy.cut()
        self.queue.enqueue("meanwhile")
        self.wait_until_said(worker, "cannot use the database")
        self.proxy.mend()
        self.wait_for_states(done=2)
        worker.stop()
        self.assertFalse(Job.objects.filter(attempts__gt=1).exists())

    def test_a_signal_ends_a_worker_that_is_cut_off(self):
        # Without a job: the response to its ack may be cut off, and the worker would wait.
        worker = self.worker("note", database=self.through)
        self.wait_until_said(worker, "Ctrl-C stops it")
        self.proxy.cut()
        self.wait_until_said(worker, "cannot use the database")
        worker.send(signal.SIGTERM)
        worker.wait()
