"""Cancelling with `terminate` stops a running handler as its time limit would."""

import asyncio
import threading
import time
from io import StringIO
from unittest import mock

from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Job, Queue, transitions
from django_nobroker.conf import QueueOptions
from django_nobroker.db.clock import Ahead
from django_nobroker.exceptions import Terminated
from django_nobroker.models import Attempt, WorkerProcess
from django_nobroker.transitions import termination
from django_nobroker.worker.connections.jobs.managed_thread import ThreadConnections
from django_nobroker.worker.jobs import claimed
from tests.support.timeouts import query_in_a_loop, short_grace
from tests.support.work import DEADLINE, eventually, fresh, run, states, work, worker
from tests.worker.limits import LimitCase, claim_of


@tag("exhaustive")
class WorkerTests(LimitCase):
    def assert_stops(self, block):
        seen = []

        def handler(job):
            try:
                Queue().cancel(id=job.id, terminate=True)
                block()
            except Terminated:
                seen.append(Group.objects.create(name=job.id))
                raise

        with self.assertLogs("django_nobroker", "WARNING") as log:
            job = self.attempt(handler)
        self.assertRegex(log.output[-1], f"{job} was cancelled, and .*handler was stopped")
        self.assertEqual((job.state, len(seen)), ("cancelled", 1))
        self.assertIn("Terminated", Attempt.objects.get(job=job).error_class)

    def test_sleep_on_the_main_thread_is_interrupted(self):
        self.assert_stops(lambda: time.sleep(DEADLINE))

    def test_next_query_on_another_thread_raises(self):
        self.concurrency = 2
        self.assert_stops(query_in_a_loop)

    def test_coroutine_is_cancelled_and_the_next_job_runs(self):
        async def handler(job):
            if job.payload == "long":
                await asyncio.to_thread(Queue().cancel, id=job.id, terminate=True)
                await asyncio.sleep(DEADLINE)

        jobs = Queue().enqueue_many(["long", "next"])
        work(handler)
        self.assertEqual(states(*jobs), ["cancelled", "done"])

    @tag("any-database")
    @mock.patch.object(claimed, "CANCEL_AGAIN_AFTER", DEADLINE)
    def test_cleanup_is_not_cancelled_if_the_lost_lease_was_noticed_first(self):
        cleaned = []

        async def handler(job):
            try:
                claim_of(job).lose()
                await asyncio.sleep(DEADLINE)
            finally:
                claim_of(job).abort(Terminated())
                await asyncio.sleep(0.01)
                cleaned.append(True)
                await asyncio.to_thread(Queue().cancel, id=job.id)

        self.attempt(handler)
        self.assertEqual(cleaned, [True])

    @tag("any-database")
    def test_request_that_arrives_while_connections_are_checked_is_not_lost(self):
        def before_job(sessions):
            for one in working._latest_run.context.claimed_jobs.all():
                one.abort(Terminated())

        def handler(job):
            Queue().cancel(id=job.id, terminate=True)
            time.sleep(DEADLINE)

        Queue().enqueue(1)
        with mock.patch.object(ThreadConnections, "before_job", before_job):
            run(working := worker(handler))
        self.assertFalse(working.limit_was_ignored)

    @tag("any-database")
    @short_grace
    def test_handler_that_ignores_it_stops_the_worker(self):
        self.concurrency, free = 2, threading.Event()
        self.addCleanup(free.set)

        def handler(job):
            Queue().cancel(id=job.id, terminate=True)
            free.wait(DEADLINE)

        self.assertEqual(self.attempt(handler, replaced=True).state, "cancelled")

    @tag("any-database")
    def test_plain_cancel_lets_a_sync_handler_finish(self):
        def handler(job):
            Queue().cancel(id=job.id)
            eventually(lambda: job.lease_lost)
            Group.objects.create(name="finished")

        with self.settings(NOBROKER={"VISIBILITY_TIMEOUT": 2}):
            self.assertEqual(self.attempt(handler).state, "cancelled")
        self.assertTrue(Group.objects.exists())


class RequestTests(TestCase):
    def setUp(self):
        Queue().enqueue(1)
        self.job = Queue().lease_one()
        self.waiting = Queue().enqueue(2)

    def is_requested(self, job):
        return (job.id, job.lease_fence) in termination.requested("default", [job])

    def test_only_running_jobs_get_a_request(self):
        self.assertEqual(Job.objects.all().cancel(terminate=True), 2)
        self.assertTrue(self.is_requested(self.job))
        self.assertEqual(Attempt.objects.get().job_id, self.job.id)

    def test_request_does_not_apply_to_a_later_run(self):
        Job.objects.all().cancel(terminate=True)
        transitions.requeue(Job.objects.filter(pk=self.job.pk))
        again = Queue().lease_one()
        Queue().cancel(id=again.id)
        self.assertEqual((self.is_requested(self.job), self.is_requested(again)), (True, False))

    def test_job_that_was_cancelled_before_can_be_terminated_once(self):
        WorkerProcess.objects.create(identity=self.job.leased_by, queues="*")
        Queue().cancel(id=self.job.id)
        for _ in range(2):
            self.assertFalse(Queue().cancel(id=self.job.id, terminate=True))
        self.assertTrue(self.is_requested(self.job))
        self.assertEqual(Attempt.objects.count(), 1)

    def test_request_is_not_pruned_before_the_worker_can_read_it(self):
        Job.objects.all().cancel(terminate=True)
        for seconds, left in ((1, [self.job]), (3600, [])):
            Job.objects.update(finished_at=Ahead(-seconds))
            transitions.prune("default", QueueOptions(keep_done=0), {})
            self.assertEqual(list(Job.objects.all()), left)

    def test_command_requests_it(self):
        call_command("nobroker", "cancel", self.job.id, "--terminate", "--yes", stdout=StringIO())
        self.assertTrue(self.is_requested(self.job))

    @tag("lengthy")
    def test_admin_offers_to_stop_a_cancelled_job_while_its_worker_is_busy(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        Job.objects.all().cancel()
        page = reverse("admin:nobroker_job_change", args=[self.job.id])
        stop = reverse("admin:nobroker_job_act", args=[self.job.id, "stop"])
        self.assertNotContains(self.client.get(page), stop)
        WorkerProcess.objects.create(identity=self.job.leased_by, running=1)
        self.assertContains(self.client.get(page), stop)
        response = self.client.post(stop, {"state": "cancelled", "confirmed": "yes"}, follow=True)
        self.assertRegex(response.text, f"A stop was requested for job #{self.job.id}")
        self.assertNotContains(response, stop)
        self.assertTrue(self.is_requested(self.job))

    @tag("lengthy")
    def test_admin_offers_it_for_running_jobs_only(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        for job, count in ((self.job, 1), (self.waiting, 0)):
            page = self.client.get(reverse("admin:nobroker_job_change", args=[job.id]))
            self.assertContains(page, "Cancel and stop", count)
        url = reverse("admin:nobroker_job_act", args=[self.job.id, "terminate"])
        self.client.post(url, {"state": "leased", "confirmed": "yes"})
        self.assertEqual((fresh(self.job).state, self.is_requested(self.job)), ("cancelled", True))
