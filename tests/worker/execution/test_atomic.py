"""Handlers whose database effects and ack are one transaction."""

from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.db import OperationalError, connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import LeaseLost, Queue, QueueError, Reject, Retry, Snooze, policy
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.worker.execution import atomic
from django_nobroker.worker.jobs.claimed import Fault, LeaseState
from tests.support.work import Quiet, elsewhere, fresh, states, work
from tests.support.workbench import Bench, attempt

TAGS = ["driver", "locks", "writes"]


def groups():
    return set(Group.objects.values_list("name", flat=True))


@policy(atomic=True)
def make(job):
    """Make a group; then what the payload says."""
    name, then = job.payload
    Group.objects.create(name=name)
    errors = {
        "fail": ValueError("no"),
        "reject": Reject("no"),
        "snooze": Snooze(60),
        "retry": Retry(delay=60),
        "exit": SystemExit(3),
    }
    if then in errors:
        raise errors[then]
    if then == "rollback":
        transaction.set_rollback(True)
    if then == "swallow":
        try:
            Group.objects.create(name=name)
        except Exception:
            return


@policy(atomic=True)
async def make_async(job):
    await Group.objects.acreate(name=job.payload)


class AtomicMixin(Quiet):
    def test_success_commits_the_writes_with_the_job(self):
        job = Queue().enqueue(["a", ""])
        self.assertEqual(work(make).succeeded, 1)
        self.assertEqual((states(job), groups()), (["done"], {"a"}))

    @tag("lengthy")
    def test_unsuccessful_attempt_rolls_back_its_writes(self):
        for then, state, attempts in (
            ("fail", "ready", 1),
            ("reject", "dead", 1),
            ("snooze", "ready", 0),
            ("retry", "ready", 1),
            ("exit", "ready", 1),
            ("rollback", "ready", 1),
        ):
            # Each in a queue of its own: those before it may be due again.
            with self.subTest(then):
                job = Queue(then).enqueue([then, then])
                work(make, queues=[then], max_jobs=1)
                job = fresh(job)
                self.assertEqual((job.state, job.attempts), (state, attempts))
                self.assertEqual(groups(), set())

    def test_swallowed_database_error_fails_the_attempt(self):
        """It spoils the transaction, so nothing is done; the error says how to catch it."""
        job = Queue().enqueue(["a", "swallow"])
        work(make, max_jobs=1)
        self.assertEqual((states(job), groups()), (["ready"], set()))
        self.assertIn("its own atomic() block", fresh(job).last_error)

    def test_handler_that_settles_its_own_job_is_rolled_back(self):
        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name="a")
            Queue().ack(job)

        job = Queue().enqueue(1)
        stats = work(handler, max_jobs=1)
        self.assertEqual((stats.failed, stats.lost_leases), (1, 0))
        self.assertEqual((states(job), groups()), (["ready"], set()))
        self.assertIn("must not settle its own job", fresh(job).last_error)

    def test_handler_does_not_start_without_its_lease_under_repeatable_read(self):
        job = Queue().enqueue(1)
        handler = mock.Mock()
        bench = Bench(policy(atomic=True)(lambda job: handler()))
        [claimed] = bench.claimer.claim()
        Queue().cancel(job)
        dialect = type(settle.sql.dialect(connection))
        with mock.patch.object(dialect, "has_one_snapshot", return_value=True):
            self.assertIsInstance(attempt(claimed), LeaseLost)
        handler.assert_not_called()
        self.assertTrue(claimed.job.lease_lost)

    def test_dead_on_takes_precedence_over_conflict_retry(self):
        @policy(atomic=True, dead_on=OperationalError)
        def handler(job):
            raise OperationalError("conflict")

        job = Queue().enqueue(1)
        dialect = type(settle.sql.dialect(connection))
        with mock.patch.object(dialect, "is_rollback", lambda self, error: True):
            work(handler, max_jobs=1)
        self.assertEqual((states(job), fresh(job).attempts), (["dead"], 1))

    def test_async_handler_commits_its_writes_with_the_job(self):
        job = Queue().enqueue("a")
        self.assertEqual(work(make_async).succeeded, 1)
        self.assertEqual((states(job), groups()), (["done"], {"a"}))

    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_writes_are_committed_when_the_done_job_is_deleted(self):
        Queue().enqueue(["a", ""])
        self.assertEqual(work(make).succeeded, 1)
        self.assertEqual((Job.objects.count(), groups()), (0, {"a"}))

    def test_the_history_of_a_failure_is_kept(self):
        job = Queue().enqueue(["a", "fail"])
        work(make, max_jobs=1)
        [failed] = fresh(job).failed_attempts.all()
        self.assertEqual(failed.error_class, "builtins.ValueError")

    def test_a_conflict_gives_the_attempt_back(self):
        failures = [OperationalError("conflict")] * 2

        def conflict(error):
            return "conflict" in str(error)

        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name="a")
            if failures:
                raise failures.pop()

        job = Queue().enqueue(1)
        dialect = type(settle.sql.dialect(connection))
        with (
            mock.patch.object(dialect, "is_rollback", lambda self, error: conflict(error)),
            self.assertLogs("django_nobroker", "INFO") as logs,
        ):
            stats = work(handler, max_jobs=3, idle_timeout=None, burst=False)
        self.assertEqual("".join(logs.output).count("will run again"), 2)
        job = fresh(job)
        self.assertEqual((job.state, job.attempts, job.snoozes), ("done", 1, 2))
        self.assertEqual((stats.succeeded, stats.failed, groups()), (1, 0, {"a"}))

    def test_conflict_uses_the_only_attempt_of_a_handler_that_was_called(self):
        charges = []

        @policy(atomic=True)
        def handler(job):
            charges.append(job.payload)
            raise OperationalError("conflict")

        job = Queue().enqueue("card", max_attempts=1)
        with mock.patch.object(type(settle.sql.dialect(connection)), "is_rollback") as is_rollback:
            is_rollback.side_effect = lambda error: "conflict" in str(error)
            work(handler, max_jobs=1)
        job = fresh(job)
        self.assertEqual((job.state, job.snoozes, charges), ("dead", 0, ["card"]))
        self.assertEqual(job.last_error, "OperationalError: conflict")


class InlineTests(AtomicMixin, TestCase):
    pass


class ThreadedTests(AtomicMixin, TransactionTestCase):
    def test_handler_that_ends_the_transaction_fails_the_attempt(self):
        """Ended by the handler, or by the database while the handler took no notice."""
        statement = "ROLLBACK" if connection.vendor == "sqlite" else "COMMIT"

        @policy(atomic=True)
        def handler(job):
            with connection.cursor() as cursor:
                cursor.execute(statement)

        job = Queue().enqueue(1)
        stats = work(handler, max_jobs=1)
        self.assertEqual((stats.succeeded, states(job)), (0, ["ready"]))

    def test_hooks_run_after_the_commit_and_may_fail(self):
        seen = []

        @policy(atomic=True)
        def handler(job):
            transaction.on_commit(lambda: seen.append(states(job)))
            transaction.on_commit(lambda: 1 / 0)

        job = Queue().enqueue(1)
        with self.assertLogs("django_nobroker", "ERROR") as log:
            stats = work(handler)
        self.assertEqual((stats.succeeded, stats.lost_leases), (1, 0))
        self.assertEqual((seen, states(job)), ([["done"]], ["done"]))
        self.assertIn("is done, but code that ran after its commit", log.output[0])

    def test_unclosed_atomic_block_fails_the_attempt(self):
        @policy(atomic=True)
        def handler(job):
            transaction.atomic().__enter__()

        job = Queue().enqueue(1)
        work(handler, max_jobs=1)
        self.assertEqual(fresh(job).state, "ready")
        self.assertIn("without exiting it", fresh(job).last_error)

    def test_writes_are_invisible_until_the_commit(self):
        seen = []

        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name="a")
            seen.append(connection.in_atomic_block)
            connection.savepoint()

        Queue().enqueue(1)
        work(handler)
        self.assertEqual((seen, groups()), ([True], {"a"}))

    @skipIf(connection.vendor == "sqlite", "it has one isolation level")
    def test_lease_renewal_does_not_fail_a_job_under_repeatable_read(self):
        """The renewal of its own lease must not be what its snapshot cannot see."""

        @policy(atomic=True)
        def handler(job):
            Group.objects.count()
            Group.objects.create(name=f"ran {job.attempts}")
            with elsewhere():
                renewed.append(settle.extend("default", [(job, 30)], wait=False))

        renewed = []
        job = Queue().enqueue(1)
        dialect = type(settle.sql.dialect(connection))
        with mock.patch.object(dialect, "has_one_snapshot", lambda self, connection: True):
            self.assertEqual(work(handler).succeeded, 1)
        # The row was locked: passed over, and not lost.
        self.assertEqual((renewed, states(job)), ([set()], ["done"]))
        self.assertEqual(groups(), {"ran 1"})

    def test_sync_calls_of_an_async_handler_share_the_transaction(self):
        from asgiref.sync import sync_to_async

        @policy(atomic=True)
        async def handler(job):
            await sync_to_async(Group.objects.create)(name="a")
            if await sync_to_async(lambda: connection.in_atomic_block)():
                raise ValueError

        Queue().enqueue(1, max_attempts=1)
        self.assertEqual(work(handler).dead, 1)
        self.assertEqual(groups(), set())


class AroundTheHandlerTests(Quiet, TransactionTestCase):
    def claim(self):
        Queue().enqueue(1)
        [claimed] = Bench(policy(atomic=True)(lambda job: None)).claimer.claim()
        claimed.begin()
        return claimed

    def patch_dialect(self, name, value):
        return mock.patch.object(type(settle.sql.dialect(connection)), name, value)

    def test_handler_runs_under_the_write_lock_and_leaves_gaps_only_for_a_single_writer(self):
        for has_single_writer in (True, False):
            claimed, calls = self.claim(), mock.MagicMock()
            with (
                self.patch_dialect("has_single_writer", has_single_writer),
                mock.patch.multiple(atomic, write_lock=calls.lock, _gaps=calls.gaps),
            ):
                atomic.run_atomic(claimed, calls.handler)
            names = [name for name, *_ in calls.mock_calls]
            self.assertLess(names.index("lock().__enter__"), names.index("handler"))
            self.assertEqual("gaps.keep().__enter__" in names, has_single_writer)

    def test_database_error_before_the_handler_costs_no_attempt(self):
        error = {"side_effect": OperationalError("gone away")}
        for has_single_writer, failure in (
            (False, mock.patch.object(connection, "ensure_connection", **error)),
            (True, mock.patch.object(atomic, "write_lock", **error)),
        ):
            claimed = self.claim()
            with self.patch_dialect("has_single_writer", has_single_writer), failure:
                self.assertRaises(OperationalError, atomic.run_atomic, claimed, int)
            self.assertIs(claimed.fault, Fault.CONFLICT)

    def test_lease_counts_as_locked_only_during_a_handler_with_one_snapshot(self):
        def fail():
            self.assertIs(claimed.lease, LeaseState.LOCKED)
            raise ValueError

        claimed = self.claim()
        with self.patch_dialect("has_one_snapshot", lambda *args: True):
            self.assertRaises(ValueError, atomic.run_atomic, claimed, fail)
        self.assertIs(claimed.lease, LeaseState.HELD)

    def test_refused_ack_marks_the_lease_as_lost(self):
        claimed = self.claim()
        Queue().cancel(claimed.job)
        self.assertRaises(LeaseLost, atomic.run_atomic, claimed, int)
        self.assertIs(claimed.lease, LeaseState.LOST)

    def test_ack_that_was_rolled_back_is_not_kept_as_the_handlers_outcome(self):
        claimed = self.claim()
        self.assertRaises(QueueError, atomic.run_atomic, claimed, lambda: Queue().ack(claimed.job))
        self.assertIsNone(claimed.job.manual_outcome)


class GapTests(SimpleTestCase):
    """Handlers that follow each other leave the write lock of SQLite free from time to time."""

    def setUp(self):
        self.now = 100.0
        self.slept = []
        self.enterContext(mock.patch.object(atomic, "monotonic", lambda: self.now))
        self.enterContext(mock.patch.object(atomic.time, "sleep", self.sleep))
        self.gaps = atomic._Gaps()

    def sleep(self, seconds):
        self.slept.append(self.now)
        self.now += seconds

    def run_some(self, count, *, takes, pause=0.0):
        for _ in range(count):
            with self.gaps.keep():
                self.now += takes
            self.now += pause

    def test_short_handlers_release_the_write_lock_once_a_second(self):
        self.run_some(100, takes=0.03)
        self.assertEqual([int(at) for at in self.slept], [101, 102, 103])

    def test_all_workers_pause_until_the_same_moment(self):
        for takes in (0.11, 0.15):
            with self.subTest(takes):
                self.now, gaps = 100.9, atomic._Gaps()
                with gaps.keep():
                    self.now += takes
                with gaps.keep():
                    self.assertAlmostEqual(self.now, 101.2)

    def test_long_handlers_release_the_write_lock_after_each_job(self):
        self.run_some(3, takes=5)
        self.assertEqual(len(self.slept), 2)

    def test_no_pause_is_added_when_jobs_already_leave_gaps(self):
        self.run_some(10, takes=5, pause=0.2)
        self.assertEqual(self.slept, [])
