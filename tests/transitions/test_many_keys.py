"""`enqueue_many()` with a `job_id`, beside other transactions that write keys of its queue."""

import random
import threading
from functools import partial
from unittest import mock, skipUnless
from uuid import uuid4

from django.contrib.auth.models import Group
from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Job, sql, task
from django_nobroker.sql.session_values import asked
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import job_ids
from tests.support import DEADLINE
from tests.support.dialects import needs_own_sql
from tests.support.elsewhere import Elsewhere, elsewhere
from tests.support.locks import needs_row_locks
from tests.support.statements import execute
from tests.support.work import Quiet, eventually

TAGS = ["inserts"]


def mail(number):
    pass


if SUPPORTED:
    mail = task(mail)


def at_once(*views):
    """Run each view in a transaction, all from the same moment; return their results."""
    barrier = threading.Barrier(len(views))

    def request(view):
        connection.ensure_connection()
        barrier.wait(DEADLINE)
        with transaction.atomic():
            return view()

    calls = [Elsewhere(request, view) for view in views]
    for call in calls:
        call.wait(DEADLINE)
    return [call.answer() for call in calls]


def stored_numbers():
    return [job.payload["args"][0] for job in Job.objects.order_by("pk")]


def timeouts():
    """Return the statements that make a session give up a wait for a lock soon."""
    if connection.vendor == "postgresql":
        return ["SET lock_timeout = 200", "SET statement_timeout = 200"]
    statement = (
        "max_statement_time = 0.2" if connection.mysql_is_mariadb else "max_execution_time = 200"
    )
    return ["SET innodb_lock_wait_timeout = 1", f"SET {statement}"]


@needs_row_locks
@needs_own_sql
@skipUnless(SUPPORTED, "needs a tasks framework")
@tag("locks")
class RivalCase(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.use_new_keys()

    def use_new_keys(self):
        # InnoDB also locks the neighbours of a key that has just been deleted.
        Job.objects.all().delete()
        self.mail = mail.using(job_id=f"{uuid4()}:{{number}}")

    def mail_all(self, numbers):
        return self.mail.enqueue_many([([number], {}) for number in numbers])

    def start_view(self, numbers):
        """Return a transaction that has probably begun to wait for one of its keys."""
        call = Elsewhere(transaction.atomic(self.mail_all), numbers)
        call.wait(0.2)
        return call


class RivalTests(RivalCase):
    def test_call_does_not_wait_for_a_running_call_with_other_keys(self):
        def meanwhile(send, statement, *args):
            result = send(statement, *args)
            if "UPDATE" in statement:
                call = Elsewhere(self.mail_all, [2, 4])
                eventually(partial(stay_active_beside, call))
                answers.append(call.answer())
            return result

        def stay_active_beside(call):
            asked(connection, "SELECT 1")
            return not call.is_running

        answers = []
        with connection.execute_wrapper(meanwhile):
            self.mail_all([1, 3, 5])
        self.assertEqual((len(answers), stored_numbers()), (1, [1, 3, 5, 2, 4]))

    def test_call_that_meets_a_new_key_starts_again_and_keeps_the_transaction(self):
        def plan_before_a_rival(*args):
            planned = plan(*args)
            elsewhere(self.mail.enqueue, 2)
            return planned

        plan = job_ids.plan
        with (
            transaction.atomic(),
            mock.patch.object(job_ids, "plan", side_effect=plan_before_a_rival) as planning,
        ):
            self.mail.enqueue(0)
            results = self.mail_all([3, 2, 1])
        self.assertEqual([result.args[0] for result in results], [3, 2, 1])
        self.assertEqual((stored_numbers(), planning.call_count), ([0, 2, 3, 1], 2))

    def test_uncommitted_neighbours_cost_no_try(self):
        with transaction.atomic():
            self.mail_all([1, 3, 5])
            with mock.patch.object(job_ids, "plan", wraps=job_ids.plan) as planning:
                elsewhere(self.mail_all, [0, 2, 4, "\N{PEAR}", '"'])
        self.assertEqual((planning.call_count, Job.objects.count()), (1, 8))

    def test_call_beside_a_loop_over_its_keys_in_the_same_order(self):
        for numbers in ([0, 1, 2, 3, 4], [4, 3, 2, 1, 0]):
            with self.subTest(numbers):
                self.use_new_keys()
                with transaction.atomic():
                    first = self.mail.enqueue(numbers[1])
                    call = self.start_view(numbers)
                    last = self.mail.enqueue(numbers[4])
                ids = [result.id for result in call.answer()]
                self.assertEqual((ids[1], ids[4], Job.objects.count()), (first.id, last.id, 5))

    def test_two_calls_behind_one_that_is_rolled_back(self):
        with transaction.atomic():
            self.mail_all(range(4))
            calls = [self.start_view(range(4)) for _ in range(2)]
            transaction.set_rollback(True)
        first, second = ([result.id for result in call.answer()] for call in calls)
        self.assertEqual((first, stored_numbers()), (second, [0, 1, 2, 3]))

    def test_same_keys_in_opposite_orders(self):
        def meet_halfway(send, statement, *args):
            result = send(statement, *args)
            if "UPDATE" in statement and not calls:
                calls.append(self.start_view([3, 2, 1, 0]))
            return result

        calls = []
        with (
            mock.patch.object(job_ids, "CHUNK", 2),
            connection.execute_wrapper(meet_halfway),
            transaction.atomic(),
        ):
            ids = [result.id for result in self.mail_all([0, 1, 2, 3])]
        self.assertEqual([result.id for result in calls[0].answer()], ids[::-1])
        self.assertIn(stored_numbers(), ([0, 1, 2, 3], [3, 2, 1, 0]))


@tag("exhaustive", "locks")
class SlowRivalTests(RivalCase):
    def test_same_keys_in_random_orders(self):
        for seed in range(3):
            self.use_new_keys()
            # Every tenth key is taken, so each call has duplicates among its new jobs.
            self.mail_all(range(0, 100, 10))
            orders = [random.Random(seed * 2 + n).sample(range(100), 100) for n in range(2)]
            answers = at_once(*(partial(self.mail_all, order) for order in orders))
            for order, results in zip(orders, answers, strict=True):
                self.assertEqual([result.args[0] for result in results], order)
            self.assertIn(stored_numbers()[10:], [[n for n in order if n % 10] for order in orders])

    def test_many_rivals_meet_no_deadlock(self):
        def view(order):
            with connection.execute_wrapper(note_deadlock):
                return self.mail_all(order)

        def note_deadlock(send, *args):
            try:
                return send(*args)
            except OperationalError as error:
                self.assertNotIn("deadlock", str(error).lower())
                raise

        orders = [random.Random(seed).sample(range(100), 40) for seed in range(6)]
        answers = at_once(*(partial(view, order) for order in orders))
        self.assertEqual([[result.args[0] for result in results] for results in answers], orders)
        self.assertCountEqual(stored_numbers(), set().union(*orders))

    def test_lock_timeout_of_the_transaction_is_restored(self):
        is_postgresql = connection.vendor == "postgresql"
        query = "SHOW lock_timeout" if is_postgresql else "SELECT @@innodb_lock_wait_timeout"

        @transaction.atomic
        def view():
            execute(f"SET {'LOCAL lock' if is_postgresql else 'innodb_lock_wait'}_timeout = 54321")
            before = execute(query)
            self.mail_all([1, 2, 3])
            return before, execute(query)

        with transaction.atomic():
            self.mail.enqueue(2)
            call = Elsewhere(view)
            call.wait(0.3)
        self.assertEqual(*call.answer())

    def test_timeouts_of_the_session_end_the_wait_for_a_shared_key(self):
        def view(timeout):
            execute(timeout)
            with transaction.atomic():
                self.mail_all([1, 2, 3])

        with transaction.atomic():
            self.mail.enqueue(2)
            for timeout in timeouts():
                with self.subTest(timeout), self.assertRaises(OperationalError):
                    elsewhere(view, timeout)
        self.assertEqual(stored_numbers(), [2])

    @skipUnless(connection.vendor == "postgresql", "InnoDB rolls back the whole transaction")
    def test_deadlock_over_an_earlier_lock_of_the_transaction_is_raised(self):
        @transaction.atomic
        def rival():
            # The session that looks for the deadlock first is the one that fails.
            execute("SET deadlock_timeout = '1h'")
            self.mail.enqueue(2)
            has_key.set()
            Group.objects.update(name="second")

        Group.objects.create(name="order")
        has_key = threading.Event()
        with (
            mock.patch.object(job_ids, "plan", wraps=job_ids.plan) as planning,
            self.assertRaisesMessage(OperationalError, "deadlock"),
            transaction.atomic(),
        ):
            Group.objects.update(name="first")
            call = Elsewhere(rival)
            has_key.wait(DEADLINE)
            eventually(partial(sql.dialect(connection).may_block_others, connection))
            self.mail_all([1, 2])
        call.answer()
        self.assertEqual((planning.call_count, stored_numbers()), (1, [2]))


class TriesTests(TestCase):
    def test_large_call_gets_fewer_tries_before_it_writes_one_by_one(self):
        def write_keyless(indexes):
            raise job_ids._Contested

        for size, tries in ((2, 100), (1000, 50), (20_000, 5)):
            planned = [job_ids.Use.FREE] * size, {}
            with (
                self.subTest(size),
                mock.patch.object(job_ids, "plan", return_value=planned) as plan,
            ):
                calls = job_ids.KeyedCalls(
                    connection, "default", range(size), lambda index, _: index + 1, write_keyless
                )
                self.assertEqual(calls.insert(), list(range(1, size + 1)))
                self.assertEqual(plan.call_count, tries + 1)
