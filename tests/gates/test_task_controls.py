"""Pausing, throttling and resuming a whole task."""

import sys
import tempfile
from pathlib import Path
from unittest import mock

from django.db import OperationalError
from django.test import TestCase, tag

from django_nobroker import Job, Limit, QueueError, Rate, Unique, sql, task, transitions
from django_nobroker.consuming.leasing import read_controls
from django_nobroker.models import KeyControl, Ticket
from django_nobroker.reports.task_controls import held_tasks, hold_of
from django_nobroker.testing import run_due
from django_nobroker.transitions.gates import intercepting
from django_nobroker.transitions.gates.controls import forget_keys
from tests.support.preparing import also_prepared
from tests.support.work import Quiet

from .base import HOUR, GatesMixin, admit, elapse, rows

ran = []


@task
def charge(name):
    ran.append(name)


@task
def mail(name):
    ran.append(name)


old_charge = charge


def pause(name=charge, seconds=None):
    transitions.pause_task("default", name, seconds, by="ann")


def throttle(count):
    transitions.throttle_task("default", charge, count)


def resume(name=charge):
    return transitions.resume_task("default", name)


class TaskCase(Quiet, GatesMixin, TestCase):
    def assert_runs(self, names):
        ran.clear()
        run_due()
        self.assertEqual("".join(ran), names)

    def leased(self, names, count=100):
        jobs = self.queue.lease(count)
        self.assertEqual("".join(job.payload["args"][0] for job in jobs), names)
        return jobs

    def charges(self, names, **options):
        return [charge.using(**options).enqueue(name) for name in names]


@also_prepared
@tag("exhaustive", "locks", "writes")
class PauseTests(TaskCase):
    def test_only_the_paused_task_waits(self):
        self.charges("ab")
        pause()
        mail.enqueue("M")
        self.charges("c")
        self.assert_runs("M")
        self.assertTrue(resume())
        self.assert_runs("abc")
        self.assertFalse(resume())

    def test_held_job_shows_no_trace_of_a_lease(self):
        pause()
        job = charge.enqueue("a")
        columns = rows(job).values("attempts", "fence", "started_at", "leased_by")
        before, due_at = columns.get(), rows(job).get().due_at
        self.assert_runs("")
        self.assert_states([job], "blocked")
        self.assertEqual((columns.get(), rows(job).get().due_at), (before, due_at))

    def test_failure_while_holding_costs_no_attempt(self):
        pause()
        self.charges("a")
        mail.enqueue("M")
        with (
            mock.patch.object(sql, "insert_tickets", side_effect=OperationalError),
            self.assertRaises(OperationalError),
        ):
            self.queue.lease(2)
        self.assertEqual(Job.objects.due().filter(attempts=0).count(), 2)

    @mock.patch.object(intercepting, "CHUNK", 2)
    def test_job_behind_many_held_ones_is_reached(self):
        pause()
        for claim in (self.assert_runs, lambda names: self.leased(names, 1)):
            charge.enqueue_many([([name], {}) for name in "abcdefg"])
            mail.enqueue("M")
            claim("M")

    def test_arrivals_during_a_claim_do_not_starve_other_jobs(self):
        pause()
        self.charges("a")
        mail.enqueue("M")
        with mock.patch.object(intercepting, "announce") as held:
            held.side_effect = lambda *args: held.call_count < 5 and self.charges("b")
            self.leased("M")
        self.assertEqual(held.call_count, 1)

    def test_timed_pause_returns_to_the_throttle(self):
        throttle(1)
        pause(seconds=60)
        self.charges("ab")
        self.leased("")
        elapse(61)
        self.leased("a")

    def test_running_job_is_held_at_its_retry(self):
        self.charges("a")
        [job] = self.leased("a")
        pause()
        self.charges("b")
        self.leased("")
        self.queue.nack(job, delay=0)
        self.assert_runs("")
        resume()
        self.assertEqual(run_due().succeeded, 2)

    def test_no_ticket_outlasts_a_resumed_tasks_jobs(self):
        pause(seconds=HOUR)
        self.charges("ab")
        cancelled = charge.enqueue("c")
        self.leased("")
        Job.objects.update(max_attempts=1)
        rows(cancelled).cancel()
        resume()
        done, dead = self.leased("ab")
        self.queue.ack(done)
        self.queue.nack(dead)
        admit()
        self.assertEqual(read_controls("default").rows, [])

    def test_held_jobs_can_be_retried_and_run_again(self):
        pause()
        done, cancelled = self.charges("ab")
        self.assert_runs("")
        rows(cancelled).cancel()
        resume()
        self.assert_runs("a")
        elapse(48 * HOUR)
        forget_keys("default", 10)
        self.assertEqual((rows(done).rerun(), rows(cancelled).retry()), (1, 1))
        pause()
        self.assert_runs("")
        resume()
        self.assert_runs("ab")

    def test_rounds_keep_the_time_of_the_pause(self):
        pause()
        elapse(2 * HOUR)
        self.charges("a")
        self.assert_runs("")
        [hold] = held_tasks("default").values()
        self.assertIn("paused by ann 2 h", hold.description)


@also_prepared
@tag("exhaustive", "locks")
class ThrottleTests(TaskCase):
    def test_throttle_ends_a_pause(self):
        pause()
        self.charges("abcd")
        self.leased("")
        throttle(2)
        first, _ = self.leased("ab")
        self.leased("")
        self.queue.ack(first)
        self.leased("c")
        resume()
        self.leased("d")

    def test_held_jobs_start_by_priority(self):
        pause()
        self.charges("abc")
        self.charges("XYZ", priority=50)
        self.leased("")
        throttle(1)
        for name in "XYZabc":
            [job] = self.leased(name)
            self.queue.ack(job)

    def test_jobs_that_already_run_count(self):
        self.charges("abcde")
        running = self.leased("abc", 3)
        throttle(2)
        self.leased("")
        for job, following in zip(running, ["", "d", "e"], strict=True):
            self.queue.ack(job)
            admit()
            self.leased(following)

    def test_own_limit_still_applies(self):
        throttle(2)
        self.charges("ab", limit=Limit(1))
        [job] = self.leased("a")
        self.leased("")
        self.queue.ack(job)
        self.leased("b")


@also_prepared
@tag("exhaustive")
class OtherGatesTests(TaskCase):
    def setUp(self):
        super().setUp()
        pause()

    def test_shared_keys_pass_to_other_tasks(self):
        for gate in (
            {"limit": Limit(1, key="erp")},
            {"rate": Rate(1, per=HOUR, key="erp")},
            {"unique": Unique("erp")},
        ):
            with self.subTest(gate):
                self.charges("ab", **gate)
                mail.using(**gate).enqueue("M")
                self.assert_runs("M")

    def test_ordering_key_is_kept(self):
        self.charges("a", ordered="k")
        mail.using(ordered="k").enqueue("M")
        self.assert_runs("")
        resume()
        self.assert_runs("aM")

    def test_duplicates_merge_into_the_first_job(self):
        for name in "abc":
            self.charges(name, unique=Unique("k"))
            self.assert_runs("")
        self.assertEqual(Job.objects.filter(state="ready").count(), 1)
        resume()
        self.assert_runs("a")

    def test_latest_debounced_job_runs_last(self):
        for name in "abc":
            self.charges(name, unique=Unique("k", debounce=10))
            elapse(11)
            self.assert_runs("")
        resume()
        self.assert_runs("ac")

    def test_held_jobs_expire(self):
        jobs = self.charges("ab", expires=HOUR)
        self.assert_runs("")
        elapse(2 * HOUR)
        self.assert_states(jobs, "cancelled", "cancelled")

    def test_projects_key_with_the_same_prefix_is_no_task(self):
        for count in (1, 2):
            mail.using(limit=Limit(count, key="task 7")).enqueue("M")
            admit()
        self.leased("MM")
        transitions.pause_key("default", "task 7")
        self.assertEqual([*held_tasks("default")], [charge.module_path])


class NameTests(TaskCase):
    @tag("exhaustive")
    def test_old_and_new_names_are_the_same_task(self):
        names = [charge.module_path, f"{__name__}.old_charge"]
        for paused, resumed in (names[::-1], names):
            with self.subTest(paused):
                pause(paused)
                for name in names:
                    rows(charge.enqueue("a")).update(task=name)
                self.assert_runs("")
                resume(resumed)
                self.assert_runs("aa")

    def add_module_with_alias(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "moved_tasks.py").write_text(f"from {__name__} import charge")
        self.enterContext(mock.patch.object(sys, "path", [folder, *sys.path]))
        self.addCleanup(sys.modules.pop, "moved_tasks", None)

    @tag("exhaustive")
    def test_pause_by_an_alias_reaches_processes_that_have_not_imported_it(self):
        self.add_module_with_alias()
        for end_pause in (resume, lambda: throttle(1)):
            pause("moved_tasks.charge")
            del sys.modules["moved_tasks"]
            self.charges("a")
            self.assert_runs("")
            end_pause()
            self.assertFalse([one for one in held_tasks("default").values() if one.is_paused])
            self.assert_runs("a")

    @tag("exhaustive")
    def test_old_name_in_a_module_that_is_not_imported_yet(self):
        self.add_module_with_alias()
        pause()
        rows(charge.enqueue("a")).update(task="moved_tasks.charge")
        self.assert_runs("")
        resume()
        self.assert_runs("a")

    def test_long_paths_are_told_apart(self):
        paths = {name: f"shop.{'x' * 240}.{name}" for name in "ab"}
        for name, path in paths.items():
            rows(charge.enqueue(name)).update(task=path)
        pause(paths["a"])
        self.leased("b")
        self.assertTrue(hold_of(paths["a"], held_tasks("default")).is_paused)
        resume(paths["a"])
        self.leased("a")

    def test_invalid_input_changes_nothing(self):
        for name in ("", "charge", f"{__name__}.chrage", f"{__name__}.pause", "a\0.b", None, pause):
            with self.subTest(name), self.assertRaises(QueueError):
                pause(name)
        for value in (0, -1, "2", float("nan")):
            for change in (throttle, lambda seconds: pause(charge, seconds)):
                with self.subTest(value), self.assertRaises(QueueError):
                    change(value)
        self.assertFalse(KeyControl.objects.exists() or Ticket.objects.exists())
