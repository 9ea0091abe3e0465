"""Group commits, locked rows, and jobs whose outcome is reported twice."""

from unittest import mock, skipIf, skipUnless

from django.db import OperationalError, connection, transaction
from django.db.backends.signals import connection_created
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Queue, Reject, Snooze, sql, transitions
from django_nobroker.exceptions import Interrupted
from django_nobroker.models import Attempt, Job
from django_nobroker.transitions import settle
from django_nobroker.worker.connections.own import connection as own
from django_nobroker.worker.jobs.completion import Completion
from django_nobroker.worker.settling import completer, writer
from tests.support.elsewhere import Elsewhere
from tests.support.rows import HOUR, expire
from tests.support.work import Quiet, eventually, fresh, states
from tests.support.workbench import Bench, end_attempt

TAGS = ["locks", "writes"]


class GroupTests(Quiet, TestCase):
    def claimed(self, count):
        """Return a bench that holds so many jobs, and these."""
        Queue().enqueue_many(range(count))
        bench = Bench(concurrency=count)
        return bench, bench.claimer.claim()

    def test_finished_jobs_are_completed_in_one_batch(self):
        bench, claimed = self.claimed(50)
        bench.finish(*claimed)
        self.assertEqual(set(states(*(one.job for one in claimed))), {"done"})
        self.assertEqual(bench.counters.stats.succeeded, 50)
        self.assertEqual(len(bench.claimed_jobs), 0)

    def test_mixed_outcomes_are_completed_in_one_batch(self):
        bench, (good, bad, rejected, snoozed, unstarted) = self.claimed(5)
        for one in (good, bad, rejected, snoozed, unstarted):
            end_attempt(bench.claimed_jobs, one)
        bench.settle(
            [
                (good, None, 0.1),
                (bad, ValueError("no"), 0.1),
                (rejected, Reject("never"), 0.1),
                (snoozed, Snooze(60), 0.1),
                (unstarted, None, None),
            ]
        )
        jobs = [fresh(one.job) for one in (good, bad, rejected, snoozed, unstarted)]
        self.assertEqual(
            [(job.state, job.attempts) for job in jobs],
            [("done", 1), ("ready", 1), ("dead", 1), ("ready", 0), ("ready", 0)],
        )
        self.assertEqual(Attempt.objects.count(), 2)
        self.assertEqual(tuple(bench.counters.stats), (5, 1, 2, 1, 0))
        # Those that failed are settled in a commit of their own.
        self.assertEqual(bench.returns, 2)

    def test_cancelled_job_counts_as_a_lost_lease(self):
        bench, (kept, lost) = self.claimed(2)
        transitions.cancel(Job.objects.filter(pk=lost.job.pk))
        with self.assertLogs("django_nobroker", "WARNING") as log:
            bench.finish(kept, lost)
        self.assertEqual(states(kept.job, lost.job), ["done", "cancelled"])
        self.assertEqual(tuple(bench.counters.stats), (2, 1, 0, 0, 1))
        self.assertIn("was cancelled while it ran", "\n".join(log.output))

    def test_deleted_job_counts_as_a_lost_lease(self):
        bench, (kept, gone) = self.claimed(2)
        Job.objects.filter(pk=gone.job.pk).delete()
        bench.finish(kept, gone, error=ValueError())
        self.assertEqual(bench.counters.stats.lost_leases, 1)
        self.assertEqual(Attempt.objects.count(), 1)

    def test_payloads_are_not_logged(self):
        Queue().enqueue({"card": "4111-canary"})
        bench = Bench()
        with self.assertLogs("django_nobroker", "DEBUG") as log:
            bench.finish(*bench.claimer.claim(), error=ValueError("declined"))
        self.assertNotIn("canary", "\n".join(log.output))
        record = next(record for record in log.records if record.levelname == "WARNING")
        self.assertEqual((record.queue, record.attempt, record.worker), ("default", 1, "bench"))


@skipUnless(connection.vendor == "postgresql", "only there can a table be locked in this way")
class LockedAttemptsTests(Quiet, TransactionTestCase):
    def test_successes_do_not_wait_for_a_locked_attempts_table(self):
        Queue().enqueue_many(range(3))
        bench = Bench(concurrency=3)
        failed, *others = bench.claimer.claim()
        for one in (failed, *others):
            end_attempt(bench.claimed_jobs, one)
        ended = [(failed, ValueError("no"), 0.1), *((one, None, 0.1) for one in others)]
        with transaction.atomic():
            with connection.cursor() as cursor:
                cursor.execute("LOCK TABLE nobroker_attempt IN SHARE MODE")
            settling = Elsewhere(bench.settle, ended)
            eventually(lambda: set(states(*(one.job for one in others))) == {"done"})
            self.assertEqual(states(failed.job), ["leased"])
        settling.answer()
        self.assertEqual(states(failed.job), ["ready"])


class IdleTests(Quiet, TestCase):
    def first_wait(self, session):
        """Return the timeout of the wait for the outbox, on a thread that has this session."""
        idle = Bench().completer
        with (
            mock.patch.object(completer, "connections", {"default": mock.Mock(connection=session)}),
            mock.patch.object(idle, "_take_more") as take_more,
        ):
            idle._group()
        return take_more.call_args.args[1]

    def test_completer_without_a_connection_sleeps_until_a_job_ends(self):
        self.assertIsNone(self.first_wait(session=None))

    def test_completer_with_a_connection_wakes_up_to_offer_it(self):
        self.assertEqual(self.first_wait(session=object()), completer.IDLE_WAIT)


class RunningCompleter(Quiet, TransactionTestCase):
    """A completer on a thread of its own, and jobs that it is to settle."""

    def setUp(self):
        super().setUp()
        self.jobs = Queue().enqueue_many(range(4))
        self.bench = Bench(concurrency=4)
        self.claimed = self.bench.claimer.claim()
        self.completer = self.bench.completer
        self.running = Elsewhere(self.completer.run)
        self.addCleanup(self.running.answer)
        self.addCleanup(self.completer.abandon)

    def end(self, *claimed, error=None):
        for one in claimed:
            self.bench.claimed_jobs.finish(Completion(one, error, 0.1), self.completer.put)


class PauseTests(RunningCompleter):
    """After a commit, jobs that have ended wait for others while any run."""

    def setUp(self):
        self.enterContext(mock.patch.multiple(completer, PAUSE=HOUR, REST=1e9))
        super().setUp()
        self.commits = []
        write = self.completer._writer.write

        def counted(batch, db):
            self.commits.append(len(batch))
            write(batch, db)

        self.completer._writer.write = counted

    def end_and_wait(self, claimed):
        """End a job, and let the completer look for others several times."""
        look = self.completer._take_more
        with mock.patch.object(self.completer, "_take_more", side_effect=look) as looks:
            self.end(claimed)
            eventually(lambda: looks.call_count > 5)

    def settled(self, *claimed):
        eventually(lambda: set(states(*(one.job for one in claimed))) == {"done"})

    def test_batch_is_completed_as_soon_as_nothing_runs(self):
        first, *others = self.claimed
        self.end(first)
        self.settled(first)
        self.end_and_wait(others[0])
        self.assertEqual(self.commits, [1])
        self.end(*others[1:])
        self.settled(*others)

    def test_batch_is_completed_after_the_pause(self):
        first, second, *running = self.claimed
        with mock.patch.object(completer, "PAUSE", 0.01):
            self.end(first)
            self.settled(first)
            self.end(second)
            self.settled(second)
        self.assertEqual(states(*(one.job for one in running)), ["leased"] * 2)

    def test_full_batch_is_completed_without_a_pause(self):
        first, second, third, running = self.claimed
        self.end(first)
        self.settled(first)
        self.end_and_wait(second)
        with mock.patch.object(completer, "MAX_BATCH", 2):
            self.end(third)
            self.settled(second, third)
        self.assertEqual(self.commits, [1, 2])
        self.assertEqual(states(running.job), ["leased"])

    def test_no_pause_while_an_isolated_job_runs(self):
        first, second, third, isolated = self.claimed
        self.bench.claimed_jobs._isolated.add(isolated)
        self.end(first)
        self.settled(first)
        self.end(second, third)
        self.settled(second, third)

    def test_no_pause_while_an_isolated_job_needs_a_slot(self):
        first, second, *_ = self.claimed
        self.bench.claimed_jobs._isolated_waits = True
        self.end(first)
        self.settled(first)
        self.end(second)
        self.settled(second)


@skipIf(connection.vendor == "sqlite", "it has no row locks")
@tag("dialect")
class LockedTests(RunningCompleter):
    """Another transaction holds the row of one job that ended, for as long as it likes."""

    def setUp(self):
        # The worker's own sessions do not wait for a lock as long as MySQL would have them.
        def wait_briefly(connection, **kwargs):
            if connection.vendor == "mysql":
                with connection.cursor() as cursor:
                    cursor.execute("SET SESSION innodb_lock_wait_timeout = 1")

        connection_created.connect(wait_briefly)
        self.addCleanup(connection_created.disconnect, wait_briefly)
        super().setUp()

    def test_locked_row_does_not_delay_other_completions(self):
        locked, *others = self.claimed
        with transaction.atomic():
            Queue().cancel(id=locked.job.id)
            self.end(locked, *others[:2])
            self.end(others[2], error=ValueError("no"))
            eventually(lambda: len(self.bench.claimed_jobs) == 1)
            self.assertEqual(states(*self.jobs[1:]), ["done", "done", "ready"])
            # It is still held: its lease is renewed, and the end of the worker waits for it.
            self.assertEqual(self.bench.claimed_jobs.all(), [locked])
            self.completer.stop()
            self.running.wait(2 * completer.LOCKED_PAUSE)
            self.assertEqual(self.bench.claimed_jobs.all(), [locked])
        self.running.answer()
        self.assertEqual((states(locked.job), len(self.bench.claimed_jobs)), (["cancelled"], 0))
        self.assertEqual(tuple(self.bench.counters.stats), (4, 2, 1, 0, 1))

    def test_locked_row_is_completed_once_it_is_unlocked(self):
        with transaction.atomic():
            list(Job.objects.filter(pk=self.claimed[0].job.pk).select_for_update())
            self.end(*self.claimed)
            eventually(lambda: len(self.bench.claimed_jobs) == 1)
        self.completer.stop()
        self.running.answer()
        self.assertEqual(set(states(*self.jobs)), {"done"})
        self.assertEqual(tuple(self.bench.counters.stats), (4, 4, 0, 0, 0))

    def test_late_ack_does_not_wait_for_a_locked_row(self):
        late, other = self.claimed[:2]
        expire(late.job)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        with transaction.atomic():
            list(Job.objects.filter(pk=late.job.pk).select_for_update())
            self.end(late, other)
            eventually(lambda: states(other.job) == ["done"])
        eventually(lambda: states(late.job) == ["done"])

    def test_abandon_stops_waiting_for_a_locked_row(self):
        with transaction.atomic():
            list(Job.objects.filter(pk=self.claimed[0].job.pk).select_for_update())
            self.end(*self.claimed)
            eventually(lambda: len(self.bench.claimed_jobs) == 1)
            self.completer.abandon()
            self.running.answer()
        self.assertEqual(self.bench.claimed_jobs.all(), self.claimed[:1])


class LockedInTurnTests(RunningCompleter):
    def test_outcomes_that_are_locked_in_different_commits_are_all_written(self):
        apply, tried = settle.apply, set()

        def locked_at_first(alias, outcomes, **options):
            free = [one for one in outcomes if one.job.id in tried]
            tried.update(one.job.id for one in outcomes)
            return apply(alias, free, **options)

        first, second = self.claimed[:2]
        self.completer.stop()
        self.running.answer()
        with (
            mock.patch.object(type(sql.dialect(connection)), "skips_locked_freely", True),
            mock.patch.object(settle, "apply", locked_at_first),
        ):
            self.bench.finish(first)
            self.bench.finish(second)
            self.assertEqual(states(first.job, second.job), ["leased", "leased"])
            Elsewhere(self.completer.run).answer()
        self.assertEqual(states(first.job, second.job), ["done", "done"])


class InterruptedTests(RunningCompleter):
    def test_job_that_ends_while_interrupted_has_one_outcome(self):
        first, second = self.claimed[:2]
        self.end(first, error=Interrupted())
        self.end(first)
        self.end(second)
        self.end(second, error=Interrupted())
        self.completer.stop()
        self.running.answer()
        self.assertEqual(states(first.job, second.job), ["ready", "done"])
        self.assertEqual(tuple(self.bench.counters.stats), (4, 1, 0, 0, 0))
        self.assertEqual(Attempt.objects.count(), 1)


class OutageTests(RunningCompleter):
    def test_completer_retries_during_an_outage_until_abandoned(self):
        """What it could not settle it does not let go of."""
        tries = []

        def away(*args, **options):
            tries.append(1)
            raise OperationalError("gone away")

        with (
            mock.patch.object(settle, "apply", away),
            mock.patch.object(own.WorkerConnection, "accepts_writes", lambda self, work: False),
            mock.patch.object(own, "LONGEST_PAUSE", 0.001),
        ):
            self.end(*self.claimed)
            eventually(lambda: len(tries) > 3 * writer.REFUSALS)
            self.assertEqual(len(self.bench.claimed_jobs), 4)
            self.completer.abandon()
            self.running.answer()
        self.assertEqual((len(self.bench.claimed_jobs), set(states(*self.jobs))), (4, {"leased"}))


class LargeTests(Quiet, TestCase):
    @tag("dialect")
    def test_a_commit_has_a_bounded_size(self):
        """A thousand results of a megabyte each are not put into one statement."""
        jobs = Queue().enqueue_many(range(10))
        bench = Bench(concurrency=10)
        claimed = bench.claimer.claim()
        for one in claimed:
            one.result = '"' + "x" * 100 + '"'
        real, groups = settle.apply, []

        def apply(alias, outcomes, **options):
            groups.append(len(outcomes))
            return real(alias, outcomes, **options)

        with (
            mock.patch.object(completer, "MAX_BYTES", 350),
            mock.patch.object(settle, "apply", apply),
        ):
            bench.finish(*claimed)
        self.assertEqual(groups, [3, 3, 3, 1])
        self.assertEqual(set(states(*jobs)), {"done"})
