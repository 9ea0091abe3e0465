"""Names, subjects and progress of batches, and cancelling and retrying them."""

import pickle
from datetime import timedelta
from importlib import import_module
from unittest import mock

from django.apps import apps
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.template import Context, Template
from django.test import TestCase, override_settings, tag

from django_nobroker import Batch, BatchNotFound, Job, LeaseLost, Limit, QueueError, transitions
from django_nobroker.db.clock import Shifted
from django_nobroker.models import BatchProgress, BatchRecord, Step
from django_nobroker.transitions import termination
from django_nobroker.transitions.gates.gatekeeper import Gatekeeper
from tests.gates.base import HOUR, GatesMixin, admit, elapse, rows
from tests.support.workflows import WorkflowMixin


class RecordTests(WorkflowMixin, TestCase):
    def test_name_and_subject_are_stored(self):
        ann = User.objects.create(username="ann")
        with Batch(name="Import 🙂", subject=ann) as batch:
            self.queue.enqueue("a", batch=batch)
        for found in (batch, Batch(batch.id), Job.objects.get().batch):
            self.assertEqual((found.name, found.subject), ("Import 🙂", f"auth.user:{ann.pk}"))

    def test_about_returns_the_newest_first_and_includes_empty_batches(self):
        with Batch(subject="upload:1") as old, Batch(subject="upload:2"):
            BatchRecord.objects.update(created_at=Shifted("created_at", -timedelta(seconds=1)))
        new = Batch(subject="upload:1")
        self.queue.enqueue("a", batch=new)
        self.assertEqual(Batch.about("upload:1"), [new, old])
        self.assertEqual(Batch(old.id).progress(), BatchProgress())
        self.assertEqual(Batch.about("upload:3"), [])

    def test_batch_is_stored_again_after_its_first_member_was_rolled_back(self):
        batch = Batch(name="Import")
        with self.assertRaises(KeyError), transaction.atomic():
            self.queue.enqueue("a", batch=batch)
            raise KeyError
        self.queue.enqueue("b", batch=batch)
        self.assertEqual(Batch(batch.id).name, "Import")

    def test_invalid_names_and_subjects_raise(self):
        for options in (
            {"name": "n" * 191},
            {"name": "\0"},
            {"subject": 7},
            {"subject": User()},
            {"id": "0" * 32, "name": "Import"},
            {"id": "Import"},
        ):
            with self.subTest(options), self.assertRaises(QueueError):
                Batch(**options)

    def test_unknown_batch_raises(self):
        self.assertRaises(BatchNotFound, Batch, "unknown")
        batch = Batch("0" * 32)
        for use in (batch.progress, batch.cancel, batch.retry, batch.skip, lambda: batch.name):
            with self.subTest(use), self.assertRaisesMessage(BatchNotFound, batch.id):
                use()

    def test_batch_survives_pickling(self):
        self.assertEqual(pickle.loads(pickle.dumps(self.workflow())).progress().total, 2)

    def test_templates_cannot_change_jobs(self):
        template = Template("{{ b.cancel }}{{ b.jobs.cancel }}{{ b.jobs.count }} {{ b.name }}")
        self.assertEqual(template.render(Context({"b": self.workflow()})), "2 Import")
        self.assertFalse(Job.objects.filter(state="cancelled").exists())

    def test_record_is_pruned_after_its_tickets(self):
        finished = self.workflow("a")
        self.finish("a")
        self.finish("report")
        waiting = self.workflow("b")
        self.queue.compact()
        BatchRecord.objects.update(created_at=Shifted("created_at", -timedelta(days=2)))
        admit()
        self.assertEqual(transitions.batches.prune("default"), 0)
        elapse(25 * HOUR)
        admit()
        self.assertEqual(transitions.batches.prune("default"), 1)
        self.assertEqual((finished.exists(), waiting.exists()), (False, True))

    def test_batch_without_a_record_can_be_operated(self):
        batch = Batch(self.workflow().id)
        BatchRecord.objects.all().delete()
        self.bury_second()
        self.assertEqual((batch.name, batch.retry(), batch.cancel()), ("", 1, 2))

    def test_migration_records_existing_batches(self):
        batch = self.workflow()
        BatchRecord.objects.all().delete()
        migration = import_module("django_nobroker.migrations.0013_batches")
        for _ in range(2):
            migration.record_batches(apps, mock.Mock(connection=connection))
        self.assertEqual(Batch(batch.id).created_at, rows(self.report).get().created_at)

    async def test_async_methods_find_cancel_and_retry_a_batch(self):
        batch = Batch(subject="upload:1")
        await self.queue.aenqueue_many("ab", batch=batch)
        self.assertEqual(await Batch.aabout("upload:1"), [batch])
        self.assertEqual(await batch.acancel(), 2)
        self.assertEqual(await batch.aretry(cancelled=True), 2)
        self.assertEqual(await batch.askip(), 0)
        self.assertEqual(await batch.jobs.acancel(), 2)


@mock.patch.object(Gatekeeper, "catch_up", lambda *args, **kwargs: None)
class ProgressTests(WorkflowMixin, TestCase):
    def test_progress_needs_no_round(self):
        for keep_done in (0, HOUR):
            with self.subTest(keep_done), self.settings(NOBROKER={"KEEP_DONE": keep_done}):
                batch = self.workflow("abcde")
                done, dead, cancelled, deleted, _running = self.lease(*"abcde")
                self.queue.ack(done)
                self.queue.nack(dead)
                rows(cancelled).cancel()
                transitions.delete(rows(deleted))
                self.assertEqual(batch.progress(), (5, 1, 1, 1, 2))
                admit()
                self.assertEqual(batch.progress(), (5, 1, 1, 1, 2))
                rows(dead, cancelled).retry()
                self.assertEqual(batch.progress(), (5, 3, 1, 0, 1))
                self.queue.purge()


class CancelTests(WorkflowMixin, TestCase):
    @tag("lengthy")
    def test_cancels_members_and_dependants_but_no_cleanup(self):
        batch = self.workflow("abc", limit=Limit(1))
        followers = [
            self.queue.enqueue("mail", after=self.report),
            self.queue.enqueue("cleanup", after_ended=batch),
            self.queue.enqueue("after c", after_ended=self.members[2]),
        ]
        self.finish("a")
        [running] = self.lease("b")
        other = self.queue.enqueue("other")
        self.assertEqual(batch.cancel(), 4)
        states = "cancelled", "cancelled", "blocked", "ready", "ready"
        self.assert_states([self.report, *followers, other], *states)
        with self.assertRaises(LeaseLost):
            self.queue.ack(running)
        self.finish("cleanup", "after c", "other")
        self.assertEqual(batch.progress(), BatchProgress(total=3, done=1, cancelled=2))
        self.assertEqual(batch.cancel(), 0)

    def test_reaches_dependants_behind_a_finished_one(self):
        batch = self.workflow("a")
        self.queue.enqueue("mail", after=self.report)
        self.finish("a")
        self.finish("report")
        admit()
        self.assertEqual(batch.cancel(), 1)
        self.lease()

    def test_terminate_reaches_running_members_and_dependants(self):
        batch = self.workflow()
        self.queue.enqueue("after a", after=self.members[0])
        first, second = self.lease("a", "b")
        self.queue.ack(first)
        running = [second, *self.lease("after a")]
        batch.cancel(terminate=True)
        self.assertEqual(len(termination.requested("default", running)), 2)

    @tag("dialect")
    def test_spares_another_batch_that_shares_a_done_member(self):
        with Batch() as first:
            self.queue.enqueue("shared", job_id="key", batch=first)
        self.finish("shared")
        with Batch() as second:
            self.queue.enqueue("shared", job_id="key", batch=second)
            self.queue.enqueue("own", batch=second)
            self.queue.enqueue("report", after=second)
        admit()
        self.assertEqual(first.cancel(), 0)


class RetryTests(WorkflowMixin, TestCase):
    def test_retries_dead_members_only(self):
        batch = self.workflow("abc")
        rows(self.members[2]).cancel()
        self.bury_second()
        admit()
        self.assertEqual(batch.retry(), 1)
        self.assert_states([*self.members, self.report], "done", "ready", *["cancelled"] * 2)

    @tag("lengthy")
    def test_revives_the_dependants_of_a_discarded_member(self):
        batch = self.workflow()
        self.queue.enqueue("mail", after=self.report)
        transitions.delete(rows(self.bury_second()))
        self.assert_states([self.report], "cancelled")
        self.assertEqual(batch.retry(), 2)
        [report] = self.lease("report")
        self.assertEqual([each.state for each in report.dependencies()], ["done", "cancelled"])
        self.assertEqual(report.error_class, "")
        self.queue.ack(report)
        self.finish("mail")

    def test_goes_on_without_a_member_whose_discarding_no_round_has_seen(self):
        batch = self.workflow()
        transitions.delete(rows(self.bury_second()))
        batch.retry()
        self.finish("report")

    def test_keeps_a_deleted_member_that_was_done(self):
        batch = self.workflow()
        self.bury_second()
        transitions.delete(rows(self.members[0]))
        self.assertEqual(batch.retry(), 1)
        self.assertEqual(batch.progress(), BatchProgress(total=2, done=1, pending=1))

    def test_leaves_a_dependant_that_was_cancelled_by_hand(self):
        batch = self.workflow()
        self.bury_second()
        rows(self.report).cancel()
        self.assertEqual(batch.retry(), 1)

    @tag("lengthy")
    def test_cancelled_batch_resumes_only_on_request(self):
        batch = self.workflow()
        self.queue.enqueue("cleanup", after_ended=batch)
        batch.cancel()
        self.finish("cleanup")
        self.assertEqual(batch.retry(), 0)
        self.assertEqual(batch.retry(cancelled=True), 3)
        self.finish("a", "b")
        self.finish("report")

    def test_revives_a_job_whose_parents_are_at_different_depths(self):
        batch = self.workflow("a")
        middle = self.queue.enqueue("middle", after=self.report)
        self.queue.enqueue("last", after=[*self.members, middle])
        self.assertEqual(batch.cancel(), 4)
        self.assertEqual(batch.retry(cancelled=True), 4)
        for payload in ("a", "report", "middle", "last"):
            self.finish(payload)


class SkipTests(WorkflowMixin, TestCase):
    def test_dependants_continue_without_a_skipped_member(self):
        batch = self.workflow()
        dead = self.bury_second()
        self.assertEqual(batch.skip(), 1)
        self.finish("report")
        self.assertEqual(batch.progress(), BatchProgress(total=2, done=1, cancelled=1))
        self.assertEqual((rows(dead).skip(), batch.retry(cancelled=True)), (0, 0))

    @tag("lengthy")
    def test_dependants_continue_without_a_discarded_member(self):
        for has_round in (False, True):
            with self.subTest(has_round=has_round):
                batch = self.workflow()
                transitions.delete(rows(self.bury_second()))
                if has_round:
                    admit()
                self.assertEqual(batch.skip(), 1)
                self.finish("report")

    def test_skipping_a_dead_member_does_not_undo_a_cancel(self):
        batch = self.workflow()
        self.bury_second()
        self.assertEqual((batch.cancel(), batch.skip()), (1, 1))
        self.assert_states([self.report], "cancelled")

    def test_job_that_cannot_run_again_is_left_unchanged(self):
        parent = self.queue.enqueue("a")
        child = self.queue.enqueue("b", after=parent)
        self.finish("a")
        self.finish("b")
        Step.objects.create(job=child, name="sent", kind="step")
        self.assertEqual((rows(parent).rerun(), rows(parent).cancel()), (1, 1))
        for _ in range(2):
            self.assertEqual((rows(child).rerun(), child.steps.count()), (0, 1))
            admit()

    def test_skipping_a_cancelled_parent_revives_its_dependants(self):
        parent = self.queue.enqueue("a")
        child = self.queue.enqueue("b", after=parent)
        rows(parent).cancel()
        self.assert_states([child], "cancelled")
        self.assertEqual(rows(parent).skip(), 1)
        self.finish("b")

    def test_skipped_member_stays_skipped_when_it_is_deleted(self):
        self.workflow()
        first, second = self.lease("a", "b")
        self.queue.nack(first)
        rows(first).skip()
        transitions.delete(rows(first))
        self.assert_states([self.report], "blocked")
        self.queue.ack(second)
        self.finish("report")

    def test_retried_member_is_awaited_again(self):
        self.workflow()
        first, second = self.lease("a", "b")
        self.queue.nack(first)
        rows(first).skip()
        admit()
        rows(first).retry()
        self.queue.ack(second)
        self.finish("a")
        self.finish("report")

    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_skipping_frees_an_ordered_key(self):
        self.queue.enqueue_many("ab", ordered="key", max_attempts=1)
        rows(self.fail_once("a")).skip()
        self.finish("b")


class ParentIdTests(GatesMixin, TestCase):
    def test_after_accepts_an_id_as_a_string(self):
        self.queue.enqueue("b", after=str(self.queue.enqueue("a").id))
        self.finish("a")
        self.finish("b")

    def test_after_refuses_other_strings(self):
        for text in ("", "key", "-1", "²", "9" * 19, "9" * 5000, "12345"):
            with self.subTest(text[:20]), self.assertRaises(QueueError):
                self.queue.enqueue("b", after=[text])
