"""The health check fails when jobs do not run, whatever the cause, and only then."""

from datetime import timedelta
from unittest import mock, skipUnless

from django.db.models.sql.compiler import SQLCompiler
from django.test import TestCase, override_settings
from django.urls import reverse

from django_nobroker import Queue, transitions
from django_nobroker.clock import Ahead, Now
from django_nobroker.models import Job, Minute, PeriodicSetting, Schedule, Step, WorkerProcess
from django_nobroker.reports import health
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import periodic
from tests.admin.test_pages import staff
from tests.reports.test_metrics import scrape
from tests.rows import HOUR, alter, expire, insert
from tests.work import Quiet, work
from tests.workbench import Bench


class HealthCase(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.worker = WorkerProcess.objects.create(identity="running", queues="*")

    def backlog(self, queue="mail", count=3):
        jobs = Queue(queue).enqueue_many(range(count))
        Job.objects.filter(queue=queue).update(available_at=Ahead(-HOUR))
        return jobs

    def assert_healthy(self):
        self.assertEqual(health.check("default").problems, [])

    def assert_problem(self, text, metric):
        self.assertIn(text, " ".join(health.check("default").problems))
        self.assertEqual(scrape()[metric], 1)

    def assert_stalled(self, job):
        metric = f'nobroker_queue_stalled{{queue="{job.queue}"}}'
        self.assert_problem(f"{job.queue} (job {job.pk})", metric)


class StalledTests(HealthCase):
    @override_settings(NOBROKER={"QUEUES": {"email": {"HANDLER": "builtins.id"}}})
    def test_mistyped_queue_beside_one_that_works(self):
        self.backlog("email")
        jobs = self.backlog("emial")
        self.assertEqual(work(queues=None).succeeded, 3)
        self.assert_stalled(jobs[0])

    @override_settings(NOBROKER={"HANDLER": "tests.broken.run"})
    def test_handler_cannot_be_imported(self):
        jobs = self.backlog()
        work(queues=None)
        self.assert_stalled(jobs[0])

    @skipUnless(SUPPORTED, "needs the tasks framework")
    def test_task_was_removed_or_its_signature_changed(self):
        for name in ("removed", "add"):
            with self.subTest(name):
                Job.objects.all().delete()
                insert('{"args": [], "kwargs": {}}', task=f"tests.task_samples.{name}")
                work()
                self.assert_healthy()
                job = Job.objects.get(unknown_since__isnull=False)
                alter(job, unknown_since=Ahead(-HOUR / 2))
                self.assert_stalled(job)

    def test_handler_hangs_and_its_lease_is_renewed(self):
        jobs = self.backlog()
        alter(Queue("mail").lease_one(), leased_at=Ahead(-HOUR))
        self.assert_stalled(jobs[1])

    def test_starved_by_another_queue(self):
        jobs = self.backlog()
        Queue("urgent").enqueue_many(range(5), priority=10)
        work(lambda job: None, ["urgent", "mail"], max_jobs=1, concurrency=1)
        self.assert_stalled(jobs[0])

    def test_worker_sends_heartbeats_but_claims_nothing(self):
        self.worker.delete()
        jobs = self.backlog()
        Bench().maintenance.tick()
        self.assert_stalled(jobs[0])

    def test_cancelling_a_job_is_not_progress(self):
        jobs = self.backlog()
        transitions.cancel(Job.objects.filter(pk=jobs[0].pk))
        self.assert_stalled(jobs[1])

    def test_every_job_expires_before_max_wait(self):
        first = Queue("mail").enqueue(1, expires=60)
        alter(first, available_at=Ahead(-1000), expires_at=Ahead(-940))
        self.assertIsNone(Queue("mail").lease_one())
        self.assert_healthy()
        jobs = [Queue("mail").enqueue(number, expires=600) for number in range(2)]
        self.assert_stalled(jobs[0])
        Queue("mail").lease_one()
        self.assert_healthy()

    def test_unknown_orm_cache(self):
        execute, cache = SQLCompiler.execute_sql, {}

        def cached(compiler, *args, **kwargs):
            if compiler.query.model is not Schedule:
                return execute(compiler, *args, **kwargs)
            if (key := compiler.as_sql()) not in cache:
                cache[key] = list(execute(compiler, *args, **kwargs))
            return cache[key]

        with mock.patch.object(SQLCompiler, "execute_sql", cached):
            [problem] = health.check("default").problems
        self.assertIn("ORM cache", problem)

    def test_max_wait_per_project_and_queue(self):
        for name in ("off", "slow", "usual"):
            self.backlog(name)
        queues = {"off": {"MAX_WAIT": None}, "slow": {"MAX_WAIT": timedelta(hours=2)}}
        with self.settings(NOBROKER={"QUEUES": queues}):
            self.assertEqual(health.check("default").stalled, ["usual"])
        with self.settings(NOBROKER={"MAX_WAIT": None}):
            self.assert_healthy()


class HealthyTests(HealthCase):
    def test_paused_queue(self):
        self.backlog()
        transitions.pause("default", "mail")
        self.assert_healthy()

    def test_delayed_jobs_even_without_a_worker(self):
        alter(Queue().enqueue(1, delay=HOUR), created_at=Ahead(-HOUR))
        self.worker.delete()
        self.assert_healthy()

    def test_long_job_that_saves_steps(self):
        jobs = self.backlog()
        job = Queue("mail").lease_one()
        Job.objects.filter(pk=job.pk).update(leased_at=Ahead(-HOUR))
        job.step("first", int)
        self.assert_healthy()
        Step.objects.update(saved_at=Ahead(-HOUR))
        self.assert_stalled(jobs[1])

    def test_first_job_after_a_quiet_period(self):
        Queue().enqueue(1)
        self.assert_healthy()

    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_moving_backlog_whose_done_jobs_are_deleted(self):
        jobs = self.backlog(count=2000)
        bench = Bench(concurrency=1)
        held = bench.claimer.claim()
        bench.finish(*held)
        bench.counters.write("default", "bench")
        self.assert_healthy()
        Minute.objects.update(minute=Ahead(-HOUR))
        self.assert_stalled(jobs[len(held)])

    def test_backlog_that_another_program_works_through(self):
        self.worker.delete()
        for name in ("ack", "nack"):
            with self.subTest(name):
                self.backlog(name)
                job = Queue(name).lease_one()
                self.assert_healthy()
                getattr(Queue(name), name)(job)
                self.assert_healthy()


class ExpiredLeaseTests(HealthCase):
    METRIC = 'nobroker_queue_lease_expired{queue="default"}'

    def setUp(self):
        super().setUp()
        Queue().enqueue(1)
        self.job = Queue().lease_one()
        alter(self.job, lease_expires_at=Ahead(-1))

    def test_only_worker_was_killed(self):
        WorkerProcess.objects.update(heartbeat_at=Ahead(-HOUR))
        self.assert_problem("have expired leases", self.METRIC)

    def test_running_workers_get_time_to_recover_it(self):
        self.assert_healthy()
        expire(self.job)
        self.assert_problem("have expired leases", self.METRIC)


class PeriodicTests(HealthCase):
    def bench(self, *names):
        entries = {name: {"queue": name, "every": 600} for name in names}
        with self.settings(NOBROKER={"PERIODIC": entries}):
            return Bench()

    def test_schedule_keeps_being_skipped(self):
        self.bench("sync").maintenance.tick()
        periodic.run_now("default", "sync")
        job = Queue("sync").lease_one()
        Schedule.objects.update(next_at=Ahead(-1))
        periodic.take_slots(periodic.due_schedules("default"))
        self.assert_healthy()
        Schedule.objects.update(last_at=Ahead(-HOUR))
        self.assert_problem("unfinished: sync", "nobroker_periodic_skipping{}")
        transitions.pause("default", "sync")
        self.assert_healthy()
        transitions.resume("default", "sync")
        Queue("sync").ack(job)
        self.assert_healthy()

    def test_different_settings_outlast_a_deploy(self):
        for names in (["billing"], ["shop"], ["billing"]):
            self.bench(*names).maintenance.tick()
        self.assert_healthy()
        PeriodicSetting.objects.update(conflict_since=Ahead(-HOUR))
        self.bench("billing").maintenance.tick()
        self.assert_problem("different PERIODIC", "nobroker_periodic_conflict{}")
        self.client.force_login(staff("view_job", "view_schedule"))
        for model in ("queuecontrol", "schedule"):
            response = self.client.get(reverse(f"admin:nobroker_{model}_changelist"))
            self.assertContains(response, "different PERIODIC", count=1)
        # The old workers stop. A later overlap starts a new grace period.
        PeriodicSetting.objects.update(conflict_until=Now())
        self.assert_healthy()
        self.bench("billing").maintenance.tick()
        self.assert_healthy()

    @override_settings(NOBROKER={"PERIODIC": {"sync": {"queue": "sync", "every": 60}}})
    def test_no_worker_has_ever_run(self):
        self.assert_healthy()
        self.worker.delete()
        WorkerProcess.objects.create(identity="http:resizer:sync", queues="sync")
        self.assertIn("not scheduled yet: sync", health.check("default").problems[0])

    @override_settings(
        NOBROKER={"PERIODIC": {"sync": {"queue": "monthly", "every": 60}}},
        TASKS={"default": {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": ["a"]}},
    )
    def test_counters_of_configured_queues_start_at_zero(self):
        for name in ("monthly", "a"):
            self.assertEqual(scrape()[f'nobroker_jobs_dead_total{{queue="{name}"}}'], 0)
