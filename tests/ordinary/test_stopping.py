"""Stopping a job harms no other work, whatever the job, the way to stop it and the worker.

Each case runs the same job three times. The first run is stopped in the middle of its work. A
neighbour is at the same place meanwhile, and continues afterwards. The next run follows the first.
"""

import os
import shutil
import signal
import subprocess
import time
from itertools import count

import redis
from django.contrib.auth.models import Group
from django.test import tag

from django_nobroker import Job, Queue

from . import matrix, mocks
from .base import WorkerTestCase
from .run import Run

CHOSEN = os.environ.get("ORDINARY_JOBS")
UPLOADS = [f"uploads/{number}.pdf" for number in range(200)]
# Stop signals that are closer together than a second count as one.
BETWEEN_SIGNALS = 1.2


def chosen_jobs(stop, kind):
    if not CHOSEN:
        return matrix.sample(stop, kind)
    if CHOSEN == "all":
        return matrix.JOBS
    return [matrix.BY_NAME[name] for name in CHOSEN.split(",")]


class Cases:
    """The cases of one kind of worker. They share a worker for as long as it runs."""

    kind: matrix.Kind
    nobroker = {
        "TIMEOUT": matrix.TIME_LIMIT,
        "MAX_ATTEMPTS": 1,
        "VISIBILITY_TIMEOUT": 600,
        "QUEUES": {
            f"{worker}-{style}": {"HANDLER": f"tests.ordinary.handlers.{style}_handler"}
            for worker in ("tested", "other")
            for style in ("sync", "async")
        },
    }

    def test_timeout(self):
        self.check_all(matrix.TIMEOUT, lambda run: run.mark("overdue"))

    def test_terminate(self):
        self.check_all(matrix.TERMINATE, lambda run: self.rows(run).cancel(terminate=True))

    def test_shutdown_timeout(self):
        self.check_all(matrix.SHUTDOWN_TIMEOUT, lambda run: self.tested.send(signal.SIGTERM))

    def test_second_signal(self):
        def signal_twice(run):
            self.tested.send(signal.SIGTERM)
            self.wait_until_said(self.tested, "Waiting for 1 running job")
            time.sleep(BETWEEN_SIGNALS)
            self.tested.send(signal.SIGTERM)

        self.check_all(matrix.SECOND_SIGNAL, signal_twice)

    def check_all(self, stop, send_stop):
        self.jobs, self.stop = chosen_jobs(stop, self.kind), stop
        # A shutdown stops all jobs of its worker.
        is_shared = self.kind.has_room_for_two and not stop.ends_worker
        self.neighbours = "tested" if is_shared else "other"
        self.start_afresh()
        for job in self.jobs:
            with self.subTest(job.name):
                if job.needs_redis and self.redis is None:
                    self.skipTest("Redis is not installed.")
                try:
                    self.check(job, send_stop)
                except Exception as error:
                    error.add_note(f"--- the worker's last lines\n{self.tested.said[-3000:]}")
                    self.start_afresh()
                    raise
        for worker in self.workers.values():
            self.assert_exits_when_asked(worker)
        self.assert_effects()

    def check(self, job, send_stop):
        """Run one case. All assertions about the cases are made from here."""
        promised = matrix.promises(job, self.stop, self.kind)
        stopped = self.begin(job, "stopped", "tested")
        neighbour = self.begin(job, "neighbour", self.neighbours)

        send_stop(stopped)
        if not promised.stops_at_once:
            self.wait_for(lambda: stopped.has("told to stop"), "the job is told to stop")
            self.release(job, stopped)
        if self.stop.ends_worker:
            self.assert_exits(self.tested)
            self.start_tested()
        self.assertEqual(self.outcome(stopped), self.stop.outcome)
        # Unless it was released above, anything that the stop has missed would run for ever.
        self.wait_for(lambda: not stopped.is_running(), "nothing of the stopped job runs")
        if promised.cleans_up:
            self.assertEqual(self.leftovers(stopped), [], "The clean-up has not run.")
        else:
            Group.objects.filter(name=f"{stopped.key}: in progress").delete()
        # The reply that the stopped job was waiting for arrives late.
        self.release(job, stopped)

        following = self.enqueue(job, "next", "tested")
        self.assert_succeeds(job, following)
        self.assert_succeeds(job, neighbour)
        self.assert_effects()
        is_kept = following.marks("worker") == stopped.marks("worker")
        self.assertEqual(is_kept, promised.keeps_process, "Whether the process is kept.")

    def assert_succeeds(self, job, run):
        self.release(job, run)
        self.assertEqual(self.outcome(run), ("done", ""), f"The outcome of {run.key}.")
        self.assertEqual(self.leftovers(run), [])
        self.expected_rows.add(f"{run.key}: {job.answer.format(key=run.key)}")

    def assert_effects(self):
        """Assert that all runs so far have written and sent what they should, and nothing else."""
        rows = set(Group.objects.values_list("name", flat=True))
        self.assertEqual(rows, self.expected_rows, "Wrong rows were written or deleted.")
        for run, job in self.runs.items():
            self.assertEqual(len(run.marks("request")), job.requests, f"Requests of {run.key}.")
            self.assertEqual(len(run.marks("worker")), 1, f"Starts of {run.key}.")

    def leftovers(self, run):
        """Return the rows, files and locks that the clean-up of a run should have removed."""
        rows = Group.objects.filter(name=f"{run.key}: in progress")
        locks = self.redis.keys(f"lock:{run.key}") if self.redis else []
        return [*rows, *run.drafts(), *locks]

    def enqueue(self, job, role, worker):
        run = Run(self.scene, f"{job.name}-{role}-{next(self.numbers)}")
        queue = Queue(f"{worker}-{'async' if job.is_async else 'sync'}")
        queue.enqueue({"name": job.name, "key": run.key}, job_id=run.key)
        self.runs[run] = job
        return run

    def begin(self, job, role, worker):
        """Return a run that has reached the place under test."""
        run = self.enqueue(job, role, worker)
        self.wait_for(lambda: run.has("held") or self.has_ended(run), f"{run.key} begins")
        self.assertEqual(self.rows(run).get().state, "leased", self.everything_said())
        return run

    def release(self, job, run):
        run.mark("released")
        if job.needs_redis:
            self.redis.rpush(f"reply:{run.key}", f"reply to {run.key}")

    def rows(self, run):
        return Job.objects.filter(job_id=run.key)

    def has_ended(self, run):
        return self.rows(run).exclude(state__in=["ready", "leased"]).exists()

    def outcome(self, run):
        self.wait_for(lambda: self.has_ended(run) or self.tested.has_ended, f"{run.key} ends")
        row = self.rows(run).get()
        return row.state, (row.error_class or "").rpartition(".")[2]

    @property
    def tested(self):
        return self.workers["tested"]

    def start_tested(self):
        preload = [job.name for job in self.jobs if self.redis or not job.needs_redis]
        variables = {"ORDINARY_PRELOAD": " ".join(preload)} if self.kind is matrix.PRELOAD else {}
        self.start_serving("tested", *self.kind.options, *self.stop.options, **variables)

    def start_serving(self, name, *options, **variables):
        options = ("--queue", f"{name}-sync,{name}-async", "--poll-interval", "0.03", *options)
        self.workers[name] = self.start_worker(*options, **variables)

    def start_afresh(self):
        """Start with new workers and rows, so that a case that has failed fails no other."""
        for worker in self.workers.values():
            self.kill(worker)
        Job.objects.all().delete()
        Group.objects.all().delete()
        Group.objects.bulk_create(Group(name=name) for name in UPLOADS)
        self.expected_rows, self.runs = set(UPLOADS), {}
        self.start_tested()
        if self.neighbours == "other":
            self.start_serving("other")

    def setUp(self):
        super().setUp()
        self.enterContext(self.settings(NOBROKER=self.nobroker))
        self.workers, self.numbers = {}, count()
        (self.scene / "uploads").mkdir()
        for name in UPLOADS:
            (self.scene / name).touch()
        self.redis = self.start_redis() if shutil.which("redis-server") else None
        self.env = {name: value for name, value in self.env.items() if not name.startswith("AWS_")}
        self.env |= {
            "ORDINARY_HTTP": self.enterContext(mocks.serving(mocks.Http, self.scene)),
            "ORDINARY_MEMCACHED": self.enterContext(mocks.serving(mocks.Memcached, self.scene)),
            "ORDINARY_REDIS": str(self.scene / "redis"),
            # The SDK must not look for configuration or credentials anywhere.
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "BOTO_CONFIG": os.devnull,
        }

    def start_redis(self):
        socket, log = self.scene / "redis", self.scene / "redis.log"
        log.touch()
        options = ["--port", "0", "--unixsocket", socket, "--save", "", "--logfile", log]
        server = subprocess.Popen(["redis-server", *options])
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        self.wait_for(lambda: "ready to accept" in log.read_text().lower(), "Redis")
        return self.enterContext(redis.Redis(unix_socket_path=str(socket)))


@tag("any-database")
class PlainTests(Cases, WorkerTestCase):
    kind = matrix.PLAIN


@tag("any-database")
class ProcessesTests(Cases, WorkerTestCase):
    kind = matrix.PROCESSES


@tag("any-database")
class PreloadTests(Cases, WorkerTestCase):
    kind = matrix.PRELOAD


@tag("any-database")
class SlotsTests(Cases, WorkerTestCase):
    kind = matrix.SLOTS
