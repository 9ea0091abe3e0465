"""Bad input, and how keys are computed."""

from contextlib import suppress
from unittest import mock

from django.db import transaction
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import (
    Batch,
    Job,
    Limit,
    QueueError,
    Rate,
    Snooze,
    Unique,
    checks,
    conf,
    policy,
)
from django_nobroker.gates import Gates, combine
from django_nobroker.models import Ticket
from django_nobroker.transitions.gates.keys import Keys

from .base import GatesMixin


@policy(limit=Limit(1))
def limited_handler(job):
    pass


class DefinitionTests(SimpleTestCase):
    def test_the_system_check_reports_gates_on_a_handler(self):
        with self.settings(NOBROKER={"HANDLER": f"{__name__}.limited_handler"}):
            [warning] = checks.check_handlers()
        self.assertIn("GATES setting", warning.msg)

    def test_invalid_definitions_raise(self):
        for message, create in (
            ("count of a Limit", lambda: Limit(0)),
            ("count of a Limit", lambda: Limit(True)),
            ("count of a Rate", lambda: Rate(2**31)),
            ("Rate(5, per=1)", lambda: Rate("5/s")),
            ("per must", lambda: Rate(1, per=0)),
            ("per must", lambda: Rate(1, per=1e10)),
            ("until must", lambda: Unique(until="ever")),
            ("requires debounce", lambda: Unique(at_most=5)),
            ("shorter than debounce", lambda: Unique(debounce=5, at_most=1)),
            ("cannot be combined", lambda: Unique(debounce=5, until="finished")),
            ("must be a string", lambda: Limit(1, key="")),
            ("not a valid format string", lambda: Limit(1, key="{a")),
            ("must name its arguments", lambda: Limit(1, key="{0}")),
            ("must name its arguments", lambda: Limit(1, key="{order.pk}")),
            ("such as Unique()", lambda: policy(unique=True)),
            ("cannot be combined", lambda: policy(unique=Unique(), ordered="a")),
            ("refers to 'shop'", lambda: policy(ordered="{shop}")(lambda shop_id: None)),
            ("such as Limit(", lambda: policy(limit=[Limit(1), Rate(1)])),
            ("the key 'a' twice", lambda: policy(limit=[Limit(1, "a"), Limit(2, "a")])),
            ("the default key twice", lambda: policy(rate=[Rate(1), Rate(9, per=60)])),
            ("refers to 'b'", lambda: policy(rate=[Rate(1), Rate(1, key="{b}")])(lambda a: None)),
            ("finite number", lambda: Snooze(float("nan"))),
            ("pause must be", lambda: Snooze(1, pause=["erp"])),
            ("not a valid batch ID", lambda: Batch("imports")),
        ):
            with self.subTest(message), self.assertRaisesMessage(QueueError, message):
                create()

    def test_invalid_setting_is_reported(self):
        for gates in ({"limit": 2}, {"after": 1}, Limit(2)):
            with self.subTest(gates), self.settings(NOBROKER={"GATES": gates}):
                self.assertIn("GATES", conf.problems()[0].message)


class EnqueueTests(GatesMixin, TestCase):
    def assert_refused(self, message, **options):
        with self.subTest(message), transaction.atomic():
            before = Job.objects.count(), Ticket.objects.count()
            with self.assertRaisesMessage(QueueError, message):
                self.queue.enqueue_many([{"shop": 1}, {}], **options)
            self.assertEqual((Job.objects.count(), Ticket.objects.count()), before)

    def test_invalid_options_are_refused(self):
        job = self.queue.enqueue(0)
        self.assert_refused("'shop' is missing", limit=Limit(1, key="{shop}"))
        self.assert_refused("cannot be formatted", ordered="{shop[id]}")
        self.assert_refused("ordered cannot", ordered="a", delay=1)
        self.assert_refused("ordered cannot", ordered="a", after=job)
        self.assert_refused("debounce cannot", unique=Unique(debounce=1), delay=1)
        self.assert_refused("unique cannot", unique=Unique(), batch=Batch())
        self.assert_refused("'{}' twice", limit=[Limit(1, "{payload}"), Limit(1, "{{}}")])
        self.assert_refused("must be a Batch", batch="imports")
        with self.assertRaisesMessage(TypeError, "unexpected keyword argument 'limt'"):
            self.queue.enqueue(0, limt=Limit(1))

    def test_unknown_parents_are_refused(self):
        with suppress(KeyError), Batch() as batch:
            job = self.queue.enqueue(0, batch=batch)
            raise KeyError
        self.assert_refused(f"job {job.id}, which doesn't exist", after=job)
        self.assert_refused("doesn't exist", after_ended=batch)
        self.assert_refused("not a job in database", after=Job())
        self.assert_refused("not a job in database", after=2**63)
        self.assert_refused("'after' accepts", after="key")
        self.assert_refused("'after' accepts", after=[None])
        self.assert_refused("another database", after=Batch(using="other"))

    def test_cycles_and_closed_batches_are_refused(self):
        with Batch() as batch:
            member = self.queue.enqueue(0, batch=batch)
            self.queue.enqueue(1, batch=batch, after=member)
            last = self.queue.enqueue(3, after=self.queue.enqueue(2, after=batch))
            self.assert_refused("its own batch", batch=batch, after=batch)
            self.assert_refused("its own batch", batch=batch, after_ended=last)
        self.assert_refused("is closed", batch=batch)

    def test_enqueue_on_commit_validates_at_once(self):
        with self.captureOnCommitCallbacks(execute=True):
            for options in ({"ordered": "{shop}"}, {"batch": Batch()}):
                with self.assertRaises(QueueError):
                    self.queue.enqueue_on_commit({}, **options)
            self.queue.enqueue_on_commit({"shop": 1}, ordered="{shop}")
        self.assertEqual(Ticket.objects.get().gate, "ordered:1")

    @tag("dialect")
    def test_any_value_makes_a_distinct_key(self):
        values = ["x" * 5000, "x" * 5001, "a\0", "a\n", "a", "🦆", "%s'", "", None, {"a": [1]}]
        self.queue.enqueue_many(values * 2, ordered="{payload}")
        self.lease(*values)

    def test_credential_that_pages_cannot_recognize_is_hashed(self):
        self.queue.enqueue({"db_pass": "hunter2"}, ordered="erp {db_pass}")
        self.assertNotIn("hunter2", Ticket.objects.get().gate)

    def test_secrets_are_hashed(self):
        login = {"password": "hunter2"}
        self.queue.enqueue(
            {"token": "hunter2", "login": login}, ordered="{token} {login} {login[password]}"
        )
        self.assertNotIn("hunter2", Ticket.objects.get().gate)


class ManyKeysTests(SimpleTestCase):
    def test_job_can_have_up_to_ten_limits_and_rates(self):
        limits = [Limit(1, key=f"account:{number}") for number in range(10)]
        self.assertEqual(len(combine(None, {"limit": limits}).limits), 10)
        with self.assertRaisesMessage(QueueError, "at most 10 limits and rates, not 11"):
            policy(limit=limits, rate=Rate(1))

    def test_stored_job_with_more_can_be_read(self):
        stored = {"limit": [{"count": 1, "key": str(number)} for number in range(50)]}
        self.assertEqual(len(Gates.from_json(stored).limits), 50)


class SentinelTests(SimpleTestCase):
    def test_default_object_gives_the_same_key_in_each_process(self):
        keys, names = Keys({"task": "", "queue": "default"}), set()
        for sentinel in (object(), object()):
            with mock.patch.object(keys, "_arguments", return_value={"since": sentinel}):
                names.add(keys.gate("unique", None, "{}"))
        self.assertEqual(len(names), 1)
