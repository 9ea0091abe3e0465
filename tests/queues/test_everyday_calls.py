"""Calls that name, move, limit and report on jobs."""

import asyncio
import logging
from datetime import datetime, timedelta
from io import StringIO
from unittest import skipUnless

from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.utils import timezone
from django.utils.functional import SimpleLazyObject

from django_nobroker import (
    Batch,
    Job,
    JobNotFound,
    LeaseLost,
    Limit,
    Queue,
    QueueError,
    Unique,
    async_wait,
    policy,
    wait,
)
from django_nobroker.models import BatchRecord, QueueControl
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due
from django_nobroker.transitions import operate
from tests.gates.base import HOUR, GatesMixin, admit, elapse, rows
from tests.support.work import DEADLINE, Quiet, fresh, states, work

needs_tasks = skipUnless(SUPPORTED, "needs a tasks framework")
IMMEDIATE = {"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}}

if SUPPORTED:
    from django_nobroker import task
    from tests.task_samples import add

    @task(timeout=HOUR, max_attempts=1)
    async def hang():
        await asyncio.sleep(DEADLINE)

    @task(takes_context=True)
    def resize(context):
        context.job.set_progress(0.5, "Resizing")
        return context.job.progress


class ExpiryTests(TestCase):
    def test_each_call_that_expires_before_it_is_due_warns(self):
        later = timezone.now() + timedelta(days=1)
        for due in ({"delay": HOUR}, {"delay": HOUR}, {"run_after": later}):
            with self.subTest(due), self.assertLogs("django_nobroker", logging.WARNING) as logs:
                job = Queue().enqueue(1, expires=timezone.now() + timedelta(minutes=1), **due)
            self.assertIn(f"{job} expires before it is due", logs.output[0])

    def test_call_that_can_run_does_not_warn(self):
        with self.assertNoLogs("django_nobroker"):
            Queue().enqueue(1, expires=60, delay=HOUR)
            Queue().enqueue(1, expires=60)


class NamingTests(TestCase):
    def assert_warns(self, text, call, *args, **kwargs):
        with self.assertLogs("django_nobroker", logging.WARNING) as logs:
            self.assertFalse(call(*args, **kwargs))
        self.assertIn(text, logs.output[0])

    @needs_tasks
    def test_job_result_and_id_name_a_job(self):
        queue = Queue()
        for name in ("job_id", "id"):
            result = add.enqueue(1)
            job = queue.get(**{name: result})
            self.assertEqual(queue.get(**{name: job}), queue.get(id=result.id))
            self.assertEqual(add.get_result(job).id, result.id)
            queue.nack(queue.lease_one(), delay=HOUR)
            rows(job).update(state="dead", finished_at=timezone.now())
            self.assertEqual(queue.requeue_dead(**{name: result}), 1)
            self.assertIs(queue.cancel(**{name: result}), True)

    def test_id_in_the_place_of_a_key_is_reported(self):
        job = Queue().enqueue(1)
        for call in (Queue().cancel, Queue().requeue_dead):
            self.assert_warns(f"id={job.id}", call, str(job.id))
            self.assertRaisesMessage(QueueError, "id=", call, job.id)
        self.assertRaisesMessage(JobNotFound, f"id={job.id}", Queue().get, str(job.id))
        self.assertEqual(states(job), ["ready"])

    def test_key_wins_over_an_id(self):
        job = Queue().enqueue(1)
        keyed = Queue().enqueue(2, job_id=str(job.id))
        with self.assertNoLogs("django_nobroker"):
            self.assertEqual([Queue().cancel(str(job.id)) for _ in range(2)], [True, False])
            self.assertFalse(Queue().cancel("unused"))
        self.assertEqual(states(job, keyed), ["ready", "cancelled"])

    @needs_tasks
    def test_job_and_result_name_their_row_in_any_queue(self):
        for named in (Queue("mail").enqueue(1), add.using(queue_name="mail").enqueue(1)):
            self.assertIs(Queue().cancel(named), True)
            self.assertEqual(Queue().get(named).state, "cancelled")

    def test_id_of_another_queue_or_deleted_job_is_reported(self):
        job = Queue("mail").enqueue(1)
        self.assert_warns("Queue('mail')", Queue().cancel, id=job.id)
        self.assertRaisesMessage(JobNotFound, "Queue('mail')", Queue().get, id=job.id)
        Queue("mail").purge()
        self.assert_warns(f"id {job.id}", Queue("mail").cancel, job)

    def test_merged_duplicate_is_reported_with_its_survivor(self):
        first, second = (Queue().enqueue(1, unique=Unique()) for _ in range(2))
        admit()
        self.assert_warns(f"id={first.id}", Queue().cancel, second)

    @needs_tasks
    def test_immediate_result_never_names_a_stored_job(self):
        with override_settings(TASKS=IMMEDIATE):
            result = add.enqueue(1)
            job = Job.objects.create(id=int(result.id), payload_text="1")
            self.assert_warns("No job", Queue().cancel, result)
        self.assertEqual(states(job), ["ready"])

    def test_wait_takes_an_id(self):
        job = Queue().enqueue(1)
        Queue().cancel(job)
        for call in (wait, async_to_sync(async_wait)):
            self.assertEqual([call(job.id, 0), call(str(job.id), 0)], [job, job])
            self.assertRaises(JobNotFound, call, job.id + 1, 0)
            self.assertRaises(QueueError, call, "key", 0)


class SubjectTests(TestCase):
    def test_lookups_take_an_instance(self):
        group = Group.objects.create(name="a")
        job, other = Queue().enqueue(1, subject=group), Queue().enqueue(1, subject="a")
        self.assertEqual(Job.objects.get(subject=group), job)
        self.assertEqual(Job.objects.get(subject=SimpleLazyObject(lambda: group)), job)
        self.assertEqual(Job.objects.get(subject__in=[group, "b"]), job)
        self.assertEqual(Job.objects.get(subject__in=rows(job).values("subject")), job)
        self.assertEqual(Job.objects.exclude(subject=group).get(), other)
        with Batch(subject=group):
            pass
        self.assertEqual(BatchRecord.objects.filter(subject=group).count(), 1)

    def test_lookups_that_cannot_match_raise(self):
        self.assertRaisesMessage(QueueError, "Save it", Job.objects.filter, subject=Group())
        with self.assertRaisesMessage(QueueError, "list("):
            Job.objects.filter(subject__in=Group.objects.all())


class AsyncFormTests(TestCase):
    async def test_arun_now_makes_only_the_selected_jobs_due(self):
        chosen, _ = await Queue().aenqueue_many([1, 2], delay=HOUR)
        self.assertEqual(await Job.objects.filter(pk=chosen.pk).arun_now(), 1)
        self.assertEqual([job.pk for job in await Queue().alease(2)], [chosen.pk])

    async def test_arerun_repeats_only_done_jobs(self):
        await Queue().aenqueue_many([1, 2])
        done, _ = await Queue().alease(2)
        await Queue().aack(done)
        self.assertEqual(await Job.objects.all().arerun(), 1)
        self.assertEqual([job.pk for job in await Queue().alease(2)], [done.pk])

    def test_async_changes_stay_away_from_templates_and_the_manager(self):
        for name in ("acancel", "aretry", "arun_now", "areschedule", "askip", "arerun"):
            self.assertTrue(getattr(Job.objects.all(), name).alters_data, name)
            self.assertFalse(hasattr(Job.objects, name), name)
        for form in (Batch.acancel, Batch.aretry, Batch.askip):
            self.assertTrue(form.alters_data, form)


class RescheduleTests(Quiet, GatesMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.later = timezone.now() + timedelta(seconds=HOUR)

    def test_only_waiting_jobs_move(self):
        for attempts in (1, 2):
            self.queue.enqueue(0, max_attempts=attempts)
        self.queue.nack(self.lease(0, 0)[0])
        jobs = [self.queue.enqueue(1), self.queue.enqueue(2, delay=2 * HOUR)]
        self.assertEqual(Job.objects.all().reschedule(self.later), 2)
        self.assertEqual({fresh(job).due_at for job in jobs}, {self.later})
        self.lease()
        move = async_to_sync(rows(*jobs).areschedule)
        self.assertEqual(move(timezone.now() - timedelta(days=1)), 2)
        self.lease(1, 2)

    def test_no_job_moves_if_one_would_expire_first(self):
        jobs = [self.queue.enqueue(1), self.queue.enqueue(2, expires=60)]
        with self.assertRaisesMessage(QueueError, f"{jobs[1]} expires at"):
            Job.objects.all().reschedule(self.later)
        self.lease(1, 2)

    @needs_tasks
    def test_jobs_are_selected_by_their_task(self):
        self.queue.enqueue(1)
        result = add.enqueue(1, 2)
        for jobs in (Job.objects.filter(task=add), Job.objects.filter(task__in=[add])):
            self.assertEqual([str(job.pk) for job in jobs], [result.id])

    def test_moved_job_frees_its_slot_and_waits_for_it_again(self):
        first, _ = self.queue.enqueue_many([1, 2], limit=Limit(1))
        admit()
        rows(first).reschedule(self.later)
        admit()
        [second] = self.lease(2)
        elapse(2 * HOUR)
        admit()
        self.lease()
        self.queue.ack(second)
        admit()
        self.lease(1)

    def test_gated_job_moves_forward(self):
        job = self.queue.enqueue(1, limit=Limit(1), delay=HOUR)
        admit()
        rows(job).reschedule(timezone.now() - timedelta(days=1))
        admit()
        self.lease(1)

    def test_sleeping_job_wakes_at_the_new_time(self):
        job = self.queue.enqueue(1)
        run_due("default", lambda job: job.sleep("nap", HOUR))
        rows(job).reschedule(timezone.now() - timedelta(days=1))
        run_due("default", lambda job: job.sleep("nap", HOUR))
        self.assertEqual(states(job), ["done"])

    def test_invalid_time_raises_before_any_query(self):
        for when in (None, 60, "tomorrow", self.later.date(), datetime(2030, 1, 1)):  # noqa: DTZ001
            with self.subTest(when), self.assertNumQueries(0):
                self.assertRaisesMessage(QueueError, "when", Job.objects.all().reschedule, when)


class PauseTests(GatesMixin, TestCase):
    def test_paused_queue_starts_no_job_until_it_is_resumed(self):
        self.queue.enqueue(1)
        self.assertEqual([self.queue.pause(by="ann"), self.queue.pause()], [True, False])
        self.assertEqual(QueueControl.objects.get().paused_by, "ann")
        self.assertIsNone(Queue().lease_one())
        self.assertEqual([self.queue.resume(), self.queue.resume()], [True, False])
        self.lease(1)


class ProgressTests(Quiet, TestCase):
    @needs_tasks
    def test_task_reports_progress(self):
        result = resize.enqueue()
        run_due()
        job = Queue().get(result)
        self.assertEqual((job.progress, job.progress_note), (0.5, "Resizing"))
        with override_settings(TASKS=IMMEDIATE):
            self.assertEqual(resize.enqueue().return_value, 0.5)

    def test_async_handler_reports_progress(self):
        async def handler(job):
            await job.aset_progress(1)

        job = Queue().enqueue(1)
        run_due("default", handler)
        self.assertEqual(fresh(job).progress, 1)

    def test_percentage_warns_once_and_overshoot_does_not(self):
        self.addCleanup(operate._warn_of_scale.cache_clear)
        Queue("percent").enqueue(1)
        job = Queue("percent").lease_one()
        with self.assertNoLogs("django_nobroker"):
            job.set_progress(1.5)
        with self.assertLogs("django_nobroker", logging.WARNING) as logs:
            job.set_progress(50)
            job.set_progress(51)
        [line] = logs.output
        self.assertIn("A job in queue percent reported a progress of 2 or more", line)
        self.assertEqual(fresh(job).progress, 1)

    def test_job_that_is_not_held_raises(self):
        job = Queue().enqueue(1)
        self.assertRaises(QueueError, Queue().lease_one().set_progress, "50%")
        self.assertRaises(LeaseLost, fresh(job).set_progress, 0.5)


@tag("exhaustive")
class TimeoutTests(Quiet, TransactionTestCase):
    @needs_tasks
    def test_limit_of_a_call_overrides_the_policy(self):
        result = hang.using(timeout=timedelta(seconds=0.1)).using(priority=1).enqueue()
        work()
        result.refresh()
        self.assertIn("JobTimeout", result.errors[0].exception_class_path)
        self.assertEqual(result.task.timeout, 0.1)

    def test_limit_of_a_payload_job_may_be_shorter_or_longer(self):
        @policy(timeout=0.1)
        async def handler(job):
            await asyncio.sleep(job.payload)

        queue = Queue(max_attempts=1)
        jobs = [*queue.enqueue_many([DEADLINE], timeout=0.2), queue.enqueue(1, timeout=HOUR)]
        work(handler, concurrency=2)
        self.assertEqual(states(*jobs), ["dead", "done"])
        self.assertIn("JobTimeout", fresh(jobs[0]).last_error)

    def test_terminal_sets_and_shows_the_limit(self):
        out = StringIO()
        call_command("nobroker", "enqueue", "1", "--timeout", "600", stdout=out)
        call_command("nobroker", "show", str(Job.objects.get().id), stdout=out)
        self.assertRegex(out.getvalue(), "(?i)Time limit.*600 s")

    def test_invalid_limit_raises_at_the_call(self):
        for timeout in (0, -1, True, "5", float("nan")):
            for call in (Queue().enqueue, Queue().enqueue_on_commit):
                self.assertRaisesMessage(QueueError, "timeout", call, 1, timeout=timeout)
            if SUPPORTED:
                self.assertRaisesMessage(QueueError, "timeout", add.using, timeout=timeout)

    def test_invalid_stored_limit_is_ignored(self):
        for text in ('{"nobroker": {"timeout": "5"}}', '{"timeout": 5}', "timeout"):
            self.assertIsNone(Job(metadata_text=text).timeout)
