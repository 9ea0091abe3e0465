"""The methods of a job queryset that change jobs."""

from unittest import mock

from django.db.models import Count
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Limit, QueueError, Rate, Unique, send, transitions
from django_nobroker.conf import QueueOptions
from django_nobroker.models import Step
from tests.gates.base import HOUR, admit, elapse, rows
from tests.support.workflows import WorkflowMixin
from tests.task_samples import add

small_chunks = mock.patch("django_nobroker.transitions.operate.CHUNK", 2)


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "no such replica"


class SelectionTests(WorkflowMixin, TestCase):
    def test_each_method_counts_only_the_jobs_that_it_changes(self):
        self.queue.enqueue_many("ab", max_attempts=1)
        self.bury_second()
        self.queue.enqueue("due")
        self.queue.enqueue("later", delay=HOUR)
        self.queue.enqueue("later and limited", delay=HOUR, limit=Limit(1))
        jobs = Job.objects.all()
        self.assertEqual([jobs.run_now(), jobs.cancel(), jobs.retry(), jobs.rerun()], [2, 3, 4, 1])
        self.finish("a", "b", "due", "later", "later and limited")

    def test_any_filterable_queryset_works(self):
        jobs = Job.objects.all()
        for name, selection in {
            "values": jobs.values("queue"),
            "distinct": jobs.distinct(),
            "aggregate": jobs.annotate(count=Count("steps")).filter(count=0),
            "outer join": jobs.filter(steps=None),
            "only": jobs.only("queue").order_by("?"),
        }.items():
            with self.subTest(name):
                self.queue.enqueue_many("ab")
                self.assertEqual(selection.cancel(), 2)
        self.assertEqual(jobs.none().cancel(), 0)

    def test_slices_and_unions_raise(self):
        for jobs in (Job.objects.all()[:1], Job.objects.union(Job.objects.all())):
            with self.assertRaisesMessage(TypeError, "pk__in"):
                jobs.cancel()

    def test_the_manager_has_no_method_that_changes_all_jobs(self):
        self.assertFalse(hasattr(Job.objects, "cancel"))

    def test_a_read_replica_is_not_used(self):
        batch = self.workflow()
        with self.settings(DATABASE_ROUTERS=[ReplicaRouter()]):
            self.assertEqual(Job.objects.filter(queue="default").cancel(), 3)
            self.assertEqual(Job.objects.all().retry(), 3)
            self.assertEqual((batch.cancel(), batch.jobs.skip()), (3, 2))
            self.assertEqual(batch.progress().cancelled, 2)


@tag("exhaustive")
@small_chunks
class ChunkTests(WorkflowMixin, TestCase):
    def test_no_blocked_job_is_admitted_between_chunks_of_a_cancel(self):
        jobs = self.queue.enqueue_many(range(7), ordered="key")
        self.queue.enqueue("cleanup", after_ended=jobs[0])
        self.fail_once(0, delay=HOUR)
        self.assertEqual(
            transitions.cancel(Job.objects.all(), on_progress=lambda _: self.lease()), 8
        )

    @mock.patch("django_nobroker.transitions.gates.admission.ROUND_SIZE", 2)
    def test_dependant_is_retried_after_members_in_later_chunks(self):
        self.workflow(range(7)).cancel()
        admit()
        self.assertEqual(transitions.requeue(Job.objects.all(), on_progress=lambda _: admit()), 8)
        self.finish(*range(7))
        self.finish("report")

    @mock.patch("django_nobroker.transitions.gates.admission.ROUND_SIZE", 2)
    def test_dependant_survives_while_its_members_tickets_are_stale(self):
        batch = self.workflow(range(7))
        batch.cancel()
        admit()
        batch.retry(cancelled=True)
        transitions.gates.admission.run_round("default", [self.report.id])
        self.assert_states([self.report], "blocked")


@tag("exhaustive", "locks")
class DependantTests(WorkflowMixin, TestCase):
    def test_retry_leaves_out_jobs_behind_a_cancelled_one(self):
        self.workflow()
        mail = self.queue.enqueue("mail", after=self.report)
        rows(self.members[0]).cancel()
        admit()
        self.assertEqual(rows(self.report, mail).retry(), 0)

    @mock.patch("django_nobroker.transitions.gates.changes.MAX_MEMBERS", 2)
    @tag("exhaustive")
    def test_dependants_that_are_retried_with_their_parent_wait_for_it(self):
        for option in ("after", "after_ended"):
            with self.subTest(option):
                parent = self.queue.enqueue("parent")
                jobs = [self.queue.enqueue("child", **{option: parent}) for _ in range(60)]
                rows(parent, *jobs).cancel()
                admit()
                self.assertEqual(rows(parent, *jobs[-2:]).retry(), 3)
                self.assert_states(jobs[-2:], "blocked", "blocked")
                self.finish("parent")
                admit()
                self.finish("child", "child")

    def test_retry_goes_on_without_a_discarded_member(self):
        self.workflow()
        transitions.delete(rows(self.bury_second()))
        admit()
        self.assertEqual(rows(self.report).retry(), 1)
        self.finish("report")


@tag("exhaustive")
class RerunTests(WorkflowMixin, TestCase):
    def test_job_starts_over_with_its_dependencies(self):
        batch = self.workflow()
        self.finish("a", "b")
        self.finish("report")
        Step.objects.create(job_id=self.report.id, name="sent", kind="step")
        admit()
        self.assertEqual(rows(self.report, self.members[0]).rerun(), 2)
        self.assertEqual(batch.progress().pending, 1)
        self.finish("a")
        [report] = self.lease("report")
        self.assertEqual((len([*report.dependencies()]), report.attempts), (2, 1))
        self.assertFalse(Step.objects.exists())

    @override_settings(NOBROKER={"QUEUES": {"default": {"GATES": {"limit": Limit(1)}}}})
    def test_job_waits_for_its_limit_again(self):
        for has_had_round in (True, False):
            with self.subTest(has_had_round):
                jobs = self.queue.enqueue_many("ab")
                self.finish("a")
                self.finish("b")
                if has_had_round:
                    admit()
                self.assertEqual(rows(*jobs).rerun(), 2)
                for _ in jobs:
                    [job] = self.queue.lease(10)
                    self.queue.ack(job)

    @tag("exhaustive")
    def test_job_keeps_the_gates_that_it_was_enqueued_with(self):
        for gates in ({"limit": Limit(1, key="a")}, {"rate": Rate(1, per=60)}, {"ordered": "b"}):
            for enqueue in (
                lambda gates=gates: self.queue.enqueue(None, **gates),
                lambda gates=gates: add.using(**gates).enqueue(1, 2),
            ):
                with self.subTest(gates):
                    jobs = rows(enqueue(), enqueue())
                    self.run_one_at_a_time(2)
                    self.assertEqual(jobs.rerun(), 2)
                    self.run_one_at_a_time(2)
                    self.assertEqual([job.metadata for job in jobs], [{}, {}])

    def run_one_at_a_time(self, count):
        for _ in range(count):
            [job] = self.queue.lease(10)
            self.queue.ack(job)
            admit()
            elapse(HOUR)
            admit()

    def test_job_whose_gates_are_unknown_is_refused_and_no_job_is_changed(self):
        self.queue.enqueue("a")
        job = self.queue.enqueue("b", limit=Limit(1))
        self.finish("a", "b")
        admit()
        # As an earlier release has written it.
        rows(job).update(metadata_text=None)
        with (
            mock.patch.object(transitions.reruns, "CHUNK", 1),
            self.assertRaisesRegex(QueueError, f"{job} again.*Enqueue a new job"),
        ):
            Job.objects.all().rerun()
        self.lease()


@tag("exhaustive")
class DuplicateTests(WorkflowMixin, TestCase):
    def prune(self):
        for _ in range(3):
            transitions.prune("default", QueueOptions(keep_done=0), {})

    def test_duplicates_stay_until_their_survivor_is_done(self):
        for delete in (self.prune, self.queue.compact):
            with self.subTest(delete.__name__):
                for _ in range(4):
                    last = self.queue.enqueue("a", unique=Unique(debounce=60), max_attempts=1)
                    admit()
                elapse(HOUR)
                delete()
                self.fail_once("a")
                delete()
                self.assertEqual([job.survivor() for job in Job.objects.all()], [last] * 4)
                rows(last).retry()
                self.assertEqual(send(Job.objects.order_by("pk")[0].pk, "paid"), 1)
                elapse(HOUR)
                self.finish("a")
                elapse(HOUR)
                delete()
                self.assertFalse(Job.objects.exists())
