"""Loops that read rows in pages reach each row once, wherever a page ends."""

from itertools import islice
from unittest import mock

from django.db import transaction
from django.test import TestCase, tag

from django_nobroker import Batch, Job, Queue, transitions
from django_nobroker.models import Ticket
from django_nobroker.transitions import dependants, operate, transfers
from django_nobroker.transitions.gates import withholding
from tests.support.work import Quiet

# Four rows end with a full page, with a short one, and within the first one.
PAGES = (2, 3, 5)


class PagingTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        self.jobs = Job.objects.using("default").all()

    def for_each_page(self, check):
        for page in PAGES:
            with (
                self.subTest(page=page),
                mock.patch.multiple(operate, READ_AHEAD=page, CHUNK=2),
                mock.patch.object(withholding, "IDS_PER_TICKET", page),
                transaction.atomic(),
            ):
                check(page)
                transaction.set_rollback(True)

    def test_bulk_changes_reach_each_job(self):
        def check(page):
            self.assertEqual(transitions.edit(self.jobs, priority=1), 4)
            self.assertEqual(transitions.cancel(self.jobs), 4)
            self.assertEqual(transitions.requeue(self.jobs), 4)
            self.assertEqual(transitions.delete(self.jobs), 4)

        Queue().enqueue_many(range(4))
        self.for_each_page(check)

    @tag("lengthy")
    def test_finished_jobs_are_rerun_and_exported_once(self):
        def check(page):
            self.assertEqual(transitions.rerun(self.jobs.filter(state="done")), 4)
            self.assertEqual(sum(transfers.export_jobs(self.jobs.filter(state="ready"), list)), 4)

        Queue().enqueue_many(range(4))
        for job in Queue().lease(4):
            Queue().ack(job)
        self.for_each_page(check)

    def test_members_and_dependants_of_a_batch_are_found_once(self):
        def check(page):
            tickets = batch.tickets.filter(kind=Ticket.Kind.MEMBER)
            self.assertEqual(
                [ticket.job for ticket in islice(tickets._in_chunks(page), 9)], members
            )
            chunks = islice(dependants.downstream("default", [batch.gate]), 9)
            self.assertEqual([pk for chunk in chunks for pk in chunk], waiting)
            with (
                withholding.Withholding("default") as withheld,
                mock.patch.object(withheld, "add_ids") as add_ids,
            ):
                withheld.add(self.jobs)
            self.assertEqual([pk for call in add_ids.mock_calls for pk in call.args[0]], waiting)

        with Batch() as batch:
            members = [job.id for job in Queue().enqueue_many(range(4), batch=batch)]
            waiting = [job.id for job in Queue().enqueue_many(range(4), after=batch)]
        self.for_each_page(check)
