"""Changes to many jobs in rounds: witnesses see each as it was, and none is changed twice."""

from itertools import islice, product
from unittest import mock

from django.db import transaction
from django.test import TestCase

from django_nobroker import Queue, transitions
from django_nobroker.models import Job
from django_nobroker.transitions import operate, timeboxed


class RoundTests(TestCase):
    def setUp(self):
        self.ids = [job.id for job in Queue().enqueue_many(range(5))]
        self.seen = []

    def cancel(self, seconds=60.0, **options):
        jobs = Job.objects.filter(state="ready")
        return transitions.change_for(seconds, jobs, transitions.cancel, self.note, **options)

    def note(self, before):
        self.seen.extend((job.pk, job.state) for job in before)

    def test_all_jobs_are_changed_in_one_round(self):
        self.assertEqual(self.cancel(), (5, self.ids[-1], True))
        self.assertEqual(self.seen, [(pk, "ready") for pk in self.ids])
        self.assertEqual(Queue().stats().cancelled, 5)

    def test_round_without_time_still_changes_one_batch(self):
        with mock.patch.object(operate, "CHUNK", 2):
            self.assertEqual(self.cancel(0.0), (2, self.ids[1], False))
            self.assertEqual(self.cancel(0.0, after=self.ids[1]), (2, self.ids[3], False))
            self.assertEqual(self.cancel(0.0, after=self.ids[3]), (1, self.ids[4], True))

    def test_rounds_reach_every_job_wherever_a_page_or_a_chunk_ends(self):
        for page, chunk in ((2, 2), (4, 2), (5, 5)):
            with (
                self.subTest(page=page, chunk=chunk),
                mock.patch.multiple(operate, READ_AHEAD=page, CHUNK=chunk),
                transaction.atomic(),
            ):
                self.seen.clear()
                step = self.cancel(0.0)
                while not step.is_over:
                    step = self.cancel(0.0, after=step.after)
                self.assertEqual([pk for pk, _ in self.seen], self.ids)
                transaction.set_rollback(True)

    def test_chunks_have_each_job_once_and_only_the_last_can_say_so(self):
        for page, size in product(range(1, 7), (1, 2, 5)):
            with (
                self.subTest(page=page, chunk=size),
                mock.patch.multiple(operate, READ_AHEAD=page, CHUNK=size),
            ):
                chunks = list(islice(operate.chunks(Job.objects.using("default")), 10))
                self.assertEqual([pk for chunk, _ in chunks for pk in chunk], self.ids)
                self.assertNotIn(True, [is_last for _, is_last in chunks[:-1]])

    def test_jobs_changed_meanwhile_are_skipped(self):
        Queue().lease_one()
        jobs = Job.objects.filter(state="ready")
        changed = timeboxed.change_chunk(jobs, self.ids, transitions.cancel, self.note)
        self.assertEqual((changed, Queue().stats().leased), (4, 1))

    def test_failing_callback_rolls_back_the_batch(self):
        def refuse(before):
            raise RuntimeError

        with self.assertRaises(RuntimeError):
            transitions.change_for(9, Job.objects.all(), transitions.cancel, refuse)
        self.assertEqual(Queue().stats().ready, 5)
