"""A loop's state and progress survive a resume, and a trial restart shows what doesn't."""

from collections import Counter
from unittest import skipUnless

from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Queue, Rate, Retry, Snooze, task
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due, run_interrupted
from tests.support.steps import IMMEDIATE
from tests.support.work import Quiet, fresh, work

TAGS = ["locks"]

if SUPPORTED:

    @task(takes_context=True)
    def count_locally(context):
        count = 0
        with context.job.each(["a", "b"], name="rows") as rows:
            for _ in rows:
                count += 1
                rows.state["count"] = rows.state.get("count", 0) + 1
        return [count, rows.state["count"]]


def numbers(job, **options):
    return job.each(iter(range(1, 11)), 3, name="rows", **options)


class LoopCase(Quiet, TestCase):
    def run_job(self, handler, run=run_interrupted, **options):
        """Return what the handler has returned last."""
        returned = []
        self.job = Queue().enqueue(None, **options)
        run("default", lambda job: returned.append(handler(job)))
        self.assertEqual(fresh(self.job).state, "done", fresh(self.job).last_error)
        return returned[-1]


class StateTests(LoopCase):
    @tag("lengthy")
    def test_state_is_the_same_however_often_the_job_resumes(self):
        def handler(job):
            with numbers(job) as rows:
                rows.state["sum"] = 0
                odd = rows.state["odd"] = []
                for number in rows:
                    rows.state["sum"] += number
                    odd += [number] * (number % 2)
                    if number == 5 and not job.failed_attempts.exists():
                        raise Retry(delay=0)
            return rows.state["sum"], odd

        for run in (run_due, run_interrupted):
            self.assertEqual(self.run_job(handler, run), (55, [1, 3, 5, 7, 9]))

    def test_state_is_rolled_back_with_its_chunk(self):
        def handler(job):
            with self.assertRaises(ZeroDivisionError), numbers(job) as rows:
                for number in rows:
                    rows.state["last"] = number
                    1 / (number - 5)
            return rows.state

        self.assertEqual(self.run_job(handler), {"last": 3})

    def test_removed_key_does_not_return_with_the_starting_value(self):
        firsts = []

        def handler(job):
            with numbers(job) as rows:
                rows.state["is_first"] = True
                firsts.extend(number for number in rows if rows.state.pop("is_first", False))

        self.run_job(handler)
        self.assertEqual(firsts, [1])

    @tag("lengthy")
    def test_value_that_a_resume_would_change_kills_the_job_and_commits_nothing(self):
        for value in ({1: 2}, (1, 2), {1}, Counter()):

            def handler(job, value=value):
                with numbers(job) as rows:
                    for _ in rows:
                        rows.state["value"] = value

            job = Queue().enqueue(None)
            run_due("default", handler)
            self.assertRegex(fresh(job).last_error, "StepError.*the state of loop 'rows'")
            self.assertEqual((fresh(job).state, job.steps.count()), ("dead", 0))

    @tag("lengthy")
    def test_cursor_without_a_state_is_stored_bare_and_can_get_one(self):
        def stop_after_a_chunk(job):
            with numbers(job) as rows:
                for number in rows:
                    if number == 4:
                        raise Snooze(3600)

        def collect(job):
            with numbers(job) as rows:
                rows.state["rest"] = []
                for chunk in rows.chunks():
                    rows.state["rest"] += chunk
            rest[:] = rows.state["rest"]

        job, rest = Queue().enqueue(None), []
        run_due("default", stop_after_a_chunk)
        self.assertEqual(job.steps.get().value, '["items", 3, null]')
        run_due("default", collect, skip_delays=True)
        self.assertEqual(rest, [4, 5, 6, 7, 8, 9, 10])


class ProgressTests(LoopCase):
    def setUp(self):
        super().setUp()
        self.seen = []

    def look(self, job):
        self.seen.append(Job.objects.get(pk=job.pk).progress)

    @tag("lengthy")
    def test_total_gives_progress_that_every_run_begins_with(self):
        def handler(job):
            self.look(job)
            with numbers(job, total=12) as rows:
                for _ in rows:
                    pass

        self.run_job(handler)
        self.assertEqual(self.seen, [None, 0.25, 0.5, 0.75, 1])

    def test_invalid_total_is_a_mistake(self):
        job = Queue().enqueue(None)
        run_due("default", lambda job: numbers(job, total="10"))
        self.assertRegex(fresh(job).last_error, "StepError.*total must be an integer")

    def test_progress_that_was_set_by_hand_survives_a_resume(self):
        def handler(job):
            self.look(job)
            job.set_progress(0.4, "Downloading")
            job.step("download", list)
            return job.progress_note

        self.assertEqual(self.run_job(handler), "Downloading")
        self.assertEqual(self.seen, [None, 0.4])

    def test_job_without_a_checkpoint_begins_each_attempt_without_progress(self):
        def handler(job):
            self.look(job)
            self.seen += [job.progress, job.progress_note]
            job.set_progress(0.4, "Downloading")
            if job.attempts == 1:
                raise Retry(delay=0)

        self.run_job(handler)
        self.assertEqual(self.seen, [None, None, ""] * 2)


class TrialTests(LoopCase):
    def runs(self, run, *loops, **options):
        """Return how often a handler with loops over these lists is called."""
        calls = []

        def handler(job):
            calls.append(job.attempts)
            for index, items in enumerate(loops):
                with job.each(items, name=f"loop {index}") as rows:
                    for _ in rows:
                        pass

        self.run_job(handler, run, **options)
        self.assertEqual(set(calls), {1})
        return len(calls)

    def test_test_restarts_a_job_once_after_its_first_loop_with_rows(self):
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.assertEqual(self.runs(run_due, [], [1], [2], max_attempts=1), 2)
        [line] = logs.output
        self.assertIn("starts again after its loop", line)
        self.assertEqual(self.runs(run_due, []), 1)

    def test_restart_does_not_wait_for_the_rate_again(self):
        self.assertEqual(self.runs(run_due, [1], rate=Rate(1, per=3600)), 2)

    @tag("lengthy")
    def test_worker_restarts_it_only_with_debug(self):
        def run(queue, handler):
            work(handler)

        self.assertEqual(self.runs(run, [1]), 1)
        # A project may take DEBUG from the environment as it is.
        for debug, runs in ((True, 2), ("1", 2), (None, 1)):
            with self.subTest(debug), self.settings(DEBUG=debug):
                self.assertEqual(self.runs(run, [1]), runs)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    @override_settings(TASKS=IMMEDIATE)
    def test_immediate_backend_loses_a_local_counter_too(self):
        self.assertEqual(count_locally.enqueue().return_value, [0, 2])
