"""The statements that a worker's session combines, on such a session and with real commits."""

from unittest import mock

from django.db import connection
from django.test import TransactionTestCase

from django_nobroker import Batch, Limit, sql
from django_nobroker.models import GateLock, Ticket
from django_nobroker.transitions import settle
from django_nobroker.transitions.gates import inbox
from django_nobroker.transitions.gates.admission import AdmissionRound, run_round
from django_nobroker.transitions.moves import PLACE
from tests.support.preparing import as_worker, needs_preparing
from tests.support.statements import Fast, ask, counted, execute
from tests.support.work import fresh

from .base import GatesMixin, rows

TAGS = ["locks"]


def settings_of_a_round():
    found = {}

    def read_settings(*args):
        found.update(execute("SELECT name, setting FROM pg_settings WHERE name !~ '[.]'"))

    with mock.patch.object(AdmissionRound, "run", read_settings):
        run_round("default")
    return found


@needs_preparing
class CombinedTests(Fast, GatesMixin, TransactionTestCase):
    def setUp(self):
        super().setUp()
        GateLock.objects.create(id=1)

    def assert_successor_takes(self, statements, successor):
        """Count the statements from the ack of the first job until the next one is admitted."""
        with as_worker():
            [job] = self.queue.lease()
            inbox.load_slots("default", [job])
            with counted() as counter:
                self.queue.ack(job)
                run_round("default")
        self.assertFalse(fresh(successor).is_blocked)
        self.assert_at_most(statements, counter)

    def test_link_of_a_chain(self):
        self.assert_successor_takes(7, self.queue.enqueue(2, after=self.queue.enqueue(1)))

    def jobs_read_first(self):
        """Return the jobs that a round would begin with."""
        with as_worker(), mock.patch.object(AdmissionRound, "run", autospec=True) as run:
            run_round("default")
        return set(run.call_args.args[0].due_jobs)

    def test_round_reads_a_done_job_with_the_dependants_that_have_no_other_parent(self):
        parent, other = self.queue.enqueue_many("ab")
        successor = self.queue.enqueue("c", after=parent)
        self.queue.enqueue("d", after=[parent, other])
        [job, _] = self.lease("a", "b")
        self.queue.ack(job)
        self.assertEqual(self.jobs_read_first(), {parent.id, successor.id})

    def test_round_does_not_lock_the_other_member_of_a_batch_of_two(self):
        with Batch() as batch:
            self.queue.enqueue_many("ab", batch=batch)
        [job, _] = self.lease("a", "b")
        self.queue.ack(job)
        self.assertEqual(self.jobs_read_first(), {job.id})

    def test_successor_with_an_ordered_key(self):
        self.assert_successor_takes(9, self.queue.enqueue_many("ab", ordered="key")[1])

    def test_successor_at_a_limit(self):
        self.assert_successor_takes(11, self.queue.enqueue_many("ab", limit=Limit(1))[1])

    def test_round_has_the_settings_of_any_other_but_commits_asynchronously(self):
        usual = settings_of_a_round()
        with as_worker():
            execute("SET synchronous_commit = on")
            self.assertEqual(settings_of_a_round(), usual | {"synchronous_commit": "off"})

    def test_claim_after_a_round_commits_synchronously(self):
        with as_worker():
            execute("SET synchronous_commit = on")
            run_round("default")
            self.assertEqual(ask("SHOW synchronous_commit"), "on")

    def test_round_reads_committed_rows_whatever_the_default_isolation(self):
        levels = connection.Database.IsolationLevel
        for options in (
            {"isolation_level": levels.SERIALIZABLE},
            {"options": "-c default_transaction_isolation=serializable"},
        ):
            with self.subTest(options), as_worker(**options):
                self.assertEqual(settings_of_a_round()["transaction_isolation"], "read committed")

    def test_one_round_admits_any_number_of_due_jobs(self):
        with as_worker():
            for number in range(1, sql.combined.FEW_JOBS + 3):
                keys = [f"{number}-{index}" for index in range(number)]
                jobs = self.queue.enqueue_many(keys, ordered="{payload}")
                run_round("default")
                self.assertEqual(rows(*jobs).due().count(), number)

    def test_one_statement_updates_and_deletes_tickets_and_moves_jobs(self):
        first, second = self.queue.enqueue_many("ab", ordered="key")
        kept, deleted = Ticket.objects.order_by("job").values_list("pk", flat=True)
        placed = [(job.id, job.fence, "2020-01-02 03:04:05+00:00") for job in (first, second)]
        with self.assertNumQueries(1):
            sql.combined.write(connection, {kept: {"state": "holding"}}, [deleted], PLACE, placed)
        self.assertEqual(list(Ticket.objects.values_list("pk", "state")), [(kept, "holding")])
        self.assertEqual(rows(first, second).due().count(), 2)

    def test_ack_asks_for_a_round_and_writes_an_event_only_if_the_job_is_held(self):
        self.queue.enqueue("a", ordered="key")
        [job] = self.lease("a")
        events = Ticket.objects.filter(kind="event").values_list("job", "state")
        with as_worker(), mock.patch.object(inbox, "announce") as announce:
            for settled in ({job.id}, set()):
                self.assertEqual(settle.apply("default", [settle.acked(job, "7")]), settled)
                self.assertEqual(list(events.all()), [(job.id, "done")])
                announce.assert_called_once_with(mock.ANY, {"default:gates"})
        self.assertEqual(list(rows(job).values_list("state", "result")), [("done", "7")])
