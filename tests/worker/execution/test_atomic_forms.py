"""The manual form of exactly once, and tasks: the same promises as for handlers."""

from contextlib import suppress
from unittest import skipIf, skipUnless

from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import LeaseLost, Queue, policy, transitions
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.elsewhere import Elsewhere
from tests.support.rows import HOUR, bring_forward, expire
from tests.support.tasks import drain
from tests.support.work import Quiet, elsewhere, fresh, states, work
from tests.support.workbench import Bench, attempt

TAGS = ["locks"]

if SUPPORTED:
    from tests import task_samples as samples


class RolledBack(Exception):
    pass


def groups():
    return set(Group.objects.values_list("name", flat=True))


class LostTests(Quiet, TransactionTestCase):
    """Whoever takes the job away takes the effects with it."""

    @skipIf(connection.vendor == "sqlite", "there the handler's transaction locks the others out")
    def test_cancelled_job_rolls_back_its_writes(self):
        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name="a")
            with elsewhere():
                transitions.cancel(Job.objects.all())

        job = Queue().enqueue(1)
        stats = work(handler, max_jobs=1)
        self.assertEqual((stats.succeeded, stats.lost_leases), (0, 1))
        self.assertEqual((states(job), groups()), (["cancelled"], set()))


@skipIf(connection.vendor == "sqlite", "there the handler's transaction locks the others out")
class LateTests(Quiet, TransactionTestCase):
    """The lease expired while the handler ran: of two runs, the one that commits first counts."""

    def run_expired(self, then):
        """Run a handler whose lease expires and is taken by another holder; return the stats."""
        self.others = []

        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name="a")
            with elsewhere():
                expire(job)
                transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
                bring_forward(job)
                self.others.extend(Queue().lease())
                then(self.others[0])

        self.job = Queue().enqueue(1)
        return work(handler, max_jobs=1)

    def test_first_of_two_attempts_to_commit_wins(self):
        stats = self.run_expired(lambda other: None)
        self.assertEqual((stats.succeeded, stats.lost_leases), (1, 0))
        self.assertEqual((states(self.job), groups()), (["done"], {"a"}))
        # That the lease expired stays in its history.
        self.assertEqual(fresh(self.job).failed_attempts.count(), 1)
        with self.assertRaises(LeaseLost), transaction.atomic():
            Group.objects.create(name="b")
            Queue().ack(self.others[0])
        self.assertEqual(groups(), {"a"})

    def test_second_attempt_to_finish_is_rolled_back(self):
        stats = self.run_expired(lambda other: Queue().ack(other))
        self.assertEqual((stats.succeeded, stats.lost_leases), (0, 1))
        self.assertEqual((states(self.job), groups()), (["done"], set()))

    def test_racing_attempts_commit_exactly_once(self):
        """The second is through before the first has committed: it waits for what comes of that."""
        for first, second in ((0, 1), (1, 0)):
            for commits in (True, False):
                with self.subTest(first=first, commits=commits):
                    self.job = Queue().enqueue(1)
                    claimed = self.lease_twice()
                    with suppress(RolledBack), transaction.atomic():
                        self.assertIsNone(attempt(claimed[first]))
                        other = Elsewhere(attempt, claimed[second])
                        # Not needed: the outcome is the same if it comes too late to wait.
                        other.wait(0.05)
                        if not commits:
                            raise RolledBack
                    error = other.answer()
                    self.assertIs(type(error), LeaseLost if commits else type(None))
                    self.assertEqual(
                        groups(), {f"fence {claimed[first if commits else second].key[1]}"}
                    )
                    self.assertEqual(states(self.job), ["done"])
                Group.objects.all().delete()

    def lease_twice(self):
        """Return two leases of the job, of which the older has expired."""

        @policy(atomic=True)
        def handler(job):
            Group.objects.create(name=f"fence {job.fence}")

        [older] = Bench(handler).claimer.claim()
        expire(self.job)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        bring_forward(self.job)
        [newer] = Bench(handler).claimer.claim()
        return older, newer


class ManualTests(Quiet, TransactionTestCase):
    """The same by hand: the ack in the caller's own transaction."""

    def test_manual_ack_and_writes_commit_together_or_not_at_all(self):
        queue = Queue()
        queue.enqueue_many(["a", "b"])
        first, second = queue.lease(2)
        with transaction.atomic():
            Group.objects.create(name="a")
            queue.ack(first)
        expire(second)
        transitions.reap("default", lambda name: queue.options, in_touch=HOUR)
        with self.assertRaises(LeaseLost), transaction.atomic():
            Group.objects.create(name="b")
            queue.ack(second)
        self.assertEqual(groups(), {"a"})

    def test_manual_ack_inside_a_handler_counts_as_success(self):
        def handler(job):
            with transaction.atomic():
                Group.objects.create(name="a")
                Queue().ack(job)

        job = Queue().enqueue(1)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            stats = work(handler)
        self.assertEqual((stats.succeeded, stats.lost_leases), (1, 0))
        self.assertEqual((states(job), groups()), (["done"], {"a"}))


@tag("exhaustive", "locks")
@skipUnless(SUPPORTED, "django.tasks came with Django 6.0")
class TaskTests(Quiet, TransactionTestCase):
    # Nothing that failed comes back while the worker still runs.
    @override_settings(NOBROKER={"BACKOFF": {"base": 3600, "max_delay": 3600}})
    def test_atomic_tasks_reach_the_right_state_for_each_outcome(self):
        good = [samples.make_group.enqueue("a"), samples.make_group_async.enqueue("b")]
        for then in ("fail", "reject", "snooze", "nan"):
            samples.make_group.enqueue(then, then)
        samples.make_group_async.enqueue("c", "fail")
        drain()
        self.assertEqual(groups(), {"a", "b"})
        for result, value in zip(good, "ab", strict=True):
            result.refresh()
            self.assertEqual(result.return_value, value)
        found = [(job.state, job.attempts) for job in Job.objects.order_by("id")[2:]]
        expected = [("ready", 1), ("dead", 1), ("ready", 0), ("dead", 1), ("ready", 1)]
        self.assertEqual(found, expected)
