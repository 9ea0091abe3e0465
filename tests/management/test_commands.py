"""The commands: what they take, what they say, and how they end."""

import io
import json
from unittest import mock

from django.core.management import CommandError, call_command
from django.db import OperationalError
from django.test import TestCase, override_settings, tag

from django_nobroker import Queue, transitions
from django_nobroker.models import Format, WorkerProcess
from django_nobroker.reports.statistics import stats
from tests.support.rows import HOUR
from tests.support.work import Quiet, fresh, states


def nothing(job):
    pass


def nobroker_work(*args, **options):
    """Run the command here; return what it said."""
    out = io.StringIO()
    call_command("nobroker_work", *args, stdout=out, **{"burst": True, **options})
    return out.getvalue()


class WorkTests(Quiet, TestCase):
    """Inside the test's own transaction."""

    def refused(self, *args, **options):
        with self.assertRaises(CommandError) as caught:
            nobroker_work(*args, **options)
        return caught.exception

    def test_worker_runs_jobs_and_prints_a_summary(self):
        jobs = Queue().enqueue_many(range(3))
        said = nobroker_work(f"{__name__}.nothing")
        self.assertEqual(states(*jobs), ["done"] * 3)
        self.assertIn("serves all queues", said)
        self.assertIn("leased 3, succeeded 3, failed 0, dead 0, lost leases 0", said)

    def test_handler_path_may_use_a_dot(self):
        job = Queue().enqueue(1)
        nobroker_work(f"{__name__}.nothing")
        self.assertEqual(states(job), ["done"])

    @override_settings(NOBROKER={"QUEUES": {"a": {"HANDLER": f"{__name__}.nothing"}}})
    def test_worker_without_a_handler_uses_queue_settings(self):
        mine, other = Queue("a").enqueue(1), Queue("b").enqueue(1)
        nobroker_work()
        self.assertEqual(states(mine, other), ["done", "ready"])

    @tag("exhaustive")
    def test_queue_and_exclude_select_the_served_queues(self):
        for options, served, words in (
            ({"queue": "a"}, "a", "serves a,"),
            ({"queue": "b, a"}, "ab", "serves b, a,"),
            ({"queue": "*"}, "abc", "serves all queues,"),
            ({"exclude": "a,c"}, "b", "serves all queues except a, c,"),
            ({"queue": "a,b", "exclude": "b"}, "a", "serves a, b except b,"),
            ({"queue": ["b", "c,a*"]}, "abc", "serves b, c, a*,"),
            ({"queue": "b,a", "round_robin": True}, "ab", "serves b, a, in turn,"),
        ):
            with self.subTest(**options):
                jobs = {name: Queue(name).enqueue(1) for name in "abc"}
                said = nobroker_work(f"{__name__}.nothing", **options)
                done = "".join(name for name in "abc" if fresh(jobs[name]).state == "done")
                self.assertEqual(done, served)
                self.assertIn(words, said)
                transitions.delete(Queue("a").jobs | Queue("b").jobs | Queue("c").jobs)

    def test_queue_and_exclude_can_be_repeated(self):
        jobs = [Queue(name).enqueue(1) for name in ("a", "b-1", "b-2", "b-30", "c")]
        options = ("-q", "a", "--queue", "b-*", "--exclude", "b-2", "--exclude", "b-3*")
        nobroker_work(f"{__name__}.nothing", *options)
        self.assertEqual(states(*jobs), ["done", "done", "ready", "ready", "ready"])

    def test_invalid_pattern_exits_with_2_and_names_the_option(self):
        for option in ("--queue", "--exclude"):
            with self.subTest(option):
                error = self.refused(f"{__name__}.nothing", option, "a", option, "org-[*")
                self.assertEqual(error.returncode, 2)
                self.assertIn(f"{option}: 'org-[*' is not a valid", str(error))

    def test_verbosity_zero_prints_nothing(self):
        self.assertEqual(nobroker_work(f"{__name__}.nothing", verbosity=0), "")

    def test_limit_options_stop_the_worker(self):
        Queue().enqueue_many(range(5))
        said = nobroker_work(f"{__name__}.nothing", burst=False, max_jobs=2)
        self.assertIn("leased 2,", said)
        nobroker_work(f"{__name__}.nothing", burst=False, max_time=0)
        nobroker_work(f"{__name__}.nothing", burst=False, idle_timeout=0)
        self.assertEqual(Queue().stats().ready, 0)

    def test_bad_usage_exits_with_2(self):
        for options in (
            {"queue": ""},
            {"queue": " , "},
            {"queue": "a b"},
            {"exclude": "é"},
            {"concurrency": 0},
            {"poll_interval": -1.0},
            {"poll_interval": float("nan")},
            {"max_jobs": 0},
            {"max_time": -1.0},
            {"database": "nosuch"},
        ):
            with self.subTest(**options):
                self.assertEqual(self.refused(f"{__name__}.nothing", **options).returncode, 2)

    def test_unimportable_handler_exits_with_2(self):
        for path in (
            "nowhere:at_all",
            f"{__name__}:nosuch",
            "nothing",
            ":",
            "a:",
            "",
        ):
            with self.subTest(path=path):
                self.assertEqual(self.refused(path).returncode, 2)

    @override_settings(NOBROKER={"VISIBILITY_TIMEOUT": "soon"})
    def test_bad_settings_exit_with_2(self):
        error = self.refused(f"{__name__}.nothing")
        self.assertEqual(error.returncode, 2)
        self.assertIn("VISIBILITY_TIMEOUT", str(error))

    def test_prefetch_that_is_no_number_names_the_range(self):
        with self.assertRaisesMessage(CommandError, "from 0 to 0.5, not 'fast'") as caught:
            call_command("nobroker_work", "--prefetch=fast", "--burst")
        self.assertEqual(caught.exception.returncode, 2)

    def test_unknown_table_format_exits_with_5(self):
        Format.objects.update(version=99)
        error = self.refused(f"{__name__}.nothing")
        self.assertEqual(error.returncode, 5)
        self.assertIn("99", str(error))

    def test_unknown_queue_logs_a_warning(self):
        Queue("known").enqueue(1)
        tasks = {
            "default": {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": ["reports"]}
        }
        with (
            self.settings(TASKS=tasks),
            self.assertLogs("django_nobroker", "WARNING") as log,
        ):
            nobroker_work(f"{__name__}.nothing", queue="known,unknwon,reports,future-*")
        self.assertEqual(len(log.output), 1)
        self.assertIn("unknwon", log.output[0])
        self.assertIn("fine for a new", log.output[0])

    def test_warning_about_an_unknown_queue_names_the_queues_with_waiting_jobs(self):
        for name in ("billing", "emails"):
            Queue(name).enqueue(1)
        with self.assertLogs("django_nobroker", "WARNING") as log:
            nobroker_work(f"{__name__}.nothing", queue="email")
        self.assertIn("jobs are waiting in emails, billing.", log.output[0])
        self.assertNotIn("fine", log.output[0])

    def test_database_loss_at_startup_exits_with_3(self):
        with mock.patch.object(stats, "unknown_queues", side_effect=OperationalError("gone")):
            error = self.refused(f"{__name__}.nothing")
        self.assertEqual(error.returncode, 3)
        self.assertIn("cannot be used: gone", str(error))


class StatsTests(TestCase):
    def said(self, *args):
        out = io.StringIO()
        call_command("nobroker_stats", *args, stdout=out)
        return out.getvalue()

    def reports(self):
        return {report["queue"]: report for report in json.loads(self.said("--json"))}

    def test_stats_without_jobs_says_so(self):
        self.assertIn("There are no jobs.", self.said())
        self.assertEqual(self.reports(), {})

    def test_stats_counts_jobs_by_state(self):
        queue = Queue("mail")
        queue.enqueue_many(range(3))
        queue.enqueue("later", delay=HOUR)
        held, cancelled = queue.lease(2)
        queue.ack(held)
        queue.cancel(id=cancelled.id)
        report = self.reports()["mail"]
        self.assertEqual(
            [report[name] for name in ("ready", "delayed", "leased", "done", "dead", "cancelled")],
            [1, 1, 0, 1, 0, 1],
        )
        self.assertEqual(report["total"], 4)
        self.assertEqual(report["due"], 1)
        self.assertGreaterEqual(report["waiting_seconds"], 0)
        line = next(line for line in self.said().splitlines() if line.startswith("mail"))
        self.assertEqual(line.split()[1:10], list("110001014"))

    def test_json_tells_the_kinds_of_delayed_jobs_apart(self):
        queue = Queue("mail")
        parent = queue.enqueue("fails")
        queue.nack(queue.lease_one(), error="down", delay=HOUR)
        queue.enqueue_many(range(2), delay=HOUR)
        queue.enqueue_many(range(3), after=parent)
        report = self.reports()["mail"]
        names = ("retrying", "scheduled", "blocked", "delayed")
        self.assertEqual([report[name] for name in names], [1, 2, 3, 6])

    def test_notes_explain_why_a_queue_waits(self):
        Queue("mail").enqueue(1)
        transitions.pause("default", "mail", by="ada")
        self.assertEqual(
            self.reports()["mail"]["notes"],
            ["paused", "no worker serves it", "no HANDLER in settings"],
        )
        WorkerProcess.objects.create(identity="w", queues="a, mail")
        transitions.resume("default", "mail")
        handlers = {"mail": {"HANDLER": f"{__name__}.nothing"}}
        with override_settings(NOBROKER={"QUEUES": handlers}):
            self.assertEqual(self.reports()["mail"]["notes"], [])

    def test_a_queue_with_nothing_waiting_has_no_notes(self):
        queue = Queue("mail")
        queue.enqueue(1)
        queue.ack(queue.lease_one())
        self.assertEqual(self.reports()["mail"]["notes"], [])
