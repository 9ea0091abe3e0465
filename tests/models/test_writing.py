"""Django's `save()` and `delete()` on jobs."""

from unittest import mock

from django.db.models.signals import post_delete, pre_delete
from django.test import TestCase

from django_nobroker import Job, Queue, QueueError, log, transitions
from django_nobroker.db.clock import Now
from django_nobroker.models import Attempt, AttemptLog, DeadLetter, Ticket
from django_nobroker.testing import run_due
from django_nobroker.transitions import operate
from django_nobroker.transitions.gates import reservations
from tests.support.commands import dead
from tests.support.work import Quiet, fresh, states

TAGS = ["locks", "writes"]


class SaveTests(TestCase):
    def test_stale_job_cannot_be_written_back(self):
        job = fresh(Queue().enqueue(1))
        run_due(handler=lambda job: None)
        job.priority = 10
        with self.assertRaisesMessage(QueueError, f"what workers have done to {job}"):
            job.save()
        self.assertEqual(states(job), ["done"])

    def test_named_fields_can_be_saved(self):
        job = fresh(Queue().enqueue(1))
        job.subject = "order:7"
        job.save(update_fields=["subject"])
        self.assertEqual(fresh(job).subject, "order:7")

    def test_save_after_only_writes_the_loaded_columns(self):
        Queue().enqueue(1)
        job = Job.objects.only("priority").get()
        Queue().lease()
        job.priority = 5
        job.save()
        self.assertEqual(Job.objects.values_list("priority", "state").get(), (5, "leased"))
        with self.assertRaisesMessage(QueueError, "would undo"):
            Job.objects.defer("payload_text").get().save()


class DeleteTests(Quiet, TestCase):
    @mock.patch.object(log, "is_enabled", lambda: True)
    def test_errors_and_logs_are_deleted_with_the_job(self):
        kept = dead("No mailbox for bob")
        for delete in (
            lambda job: Job.objects.about("ann").delete(),
            lambda job: Job.objects.get(pk=job.pk).delete(),
            lambda job: DeadLetter.objects.filter(pk=job.pk).delete(),
        ):
            job = dead("No mailbox for ann", subject="ann")
            AttemptLog.objects.create(job=job.pk, fence=1, attempt=1, leased_at=Now(), text="[]")
            self.assertEqual(delete(job)[0], 1)
            self.assertEqual(list(Attempt.objects.values_list("job", flat=True)), [kept.pk])
            self.assertFalse(AttemptLog.objects.exists())

    def test_dependant_of_a_deleted_success_runs(self):
        parent = Queue("parents").enqueue(1)
        leased = Queue("parents").lease_one()
        dependant = Queue().enqueue(2, after=parent)
        Queue("parents").ack(leased)
        Job.objects.filter(state="done").delete()
        run_due(handler=lambda job: None)
        self.assertEqual(states(dependant), ["done"])

    def test_djangos_signals_are_sent(self):
        job, receiver = Queue().enqueue(1), mock.Mock()
        post_delete.connect(receiver, sender=Job)
        self.addCleanup(post_delete.disconnect, receiver, sender=Job)
        self.assertEqual(Job.objects.get(pk=job.pk).delete(), (1, {"nobroker.Job": 1}))
        receiver.assert_called_once()

    def test_dead_letter_is_the_sender_of_its_own_signals(self):
        job, receiver = dead(), mock.Mock()
        post_delete.connect(receiver, sender=DeadLetter)
        self.addCleanup(post_delete.disconnect, receiver, sender=DeadLetter)
        DeadLetter.objects.get(pk=job.pk).delete()
        receiver.assert_called_once()

    def test_cleanup_waits_for_a_running_parent_that_no_round_has_seen(self):
        for end in (transitions.cancel, transitions.delete, lambda jobs: jobs.delete()):
            parents, cleanups = Queue("parents"), Queue("cleanups")
            parents.enqueue(1)
            running = parents.lease_one()
            cleanups.enqueue(2, after_ended=running)
            end(Job.objects.filter(pk=running.pk))
            self.assertIsNone(cleanups.lease_one())
            reservations.end("default", [running])
            self.assertIsNotNone(cleanups.lease_one())

    def test_job_that_a_round_marks_meanwhile_is_noted_as_running(self):
        Queue().enqueue(1)
        running, found = Queue().lease_one(), list(operate.chunks(Job.objects.using("default")))
        Job.objects.update(gated=True)
        with mock.patch.object(operate, "chunks", lambda jobs: iter(found)):
            transitions.cancel(Job.objects.filter(pk=running.pk))
        self.assertEqual(Ticket.objects.filter(gate=reservations.RUNNING).count(), 1)

    def test_error_in_a_later_chunk_deletes_nothing(self):
        jobs = [dead(), dead()]

        def protect(instance, **kwargs):
            if instance == jobs[1]:
                raise PermissionError

        pre_delete.connect(protect, sender=Job)
        self.addCleanup(pre_delete.disconnect, protect, sender=Job)
        with mock.patch.object(operate, "CHUNK", 1), self.assertRaises(PermissionError):
            Job.objects.all().delete()
        self.assertEqual((Job.objects.count(), Attempt.objects.count()), (2, 2))
