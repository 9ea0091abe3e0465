"""A job loses a gate of its queue only if the key doesn't fit it, or the project has said so."""

from datetime import timedelta
from unittest import mock, skipUnless

from django.test import TestCase, override_settings
from django.utils import timezone

from django_nobroker import Job, Limit, Queue, QueueError, Rate, Unique, compat, conf, schedule
from django_nobroker.models import Ticket
from django_nobroker.tasks import SUPPORTED
from django_nobroker.transitions import periodic
from tests.support.work import Quiet, work

from .base import HOUR

if SUPPORTED:
    from . import tasks

TAGS = ["locks"]

QUOTA = {"rate": Rate(2, per=HOUR, key="provider")}
OWN = Rate(1, per=HOUR, key="recipient:{payload}")


def in_production():
    return mock.patch.object(compat, "is_test_run", return_value=False)


def started():
    return [job.payload for job in Queue().lease(99)]


@override_settings(NOBROKER={"GATES": QUOTA})
class OwnGatesTests(Quiet, TestCase):
    def test_own_rate_is_refused_in_tests_and_under_debug(self):
        for enqueue in (Queue().enqueue, Queue().enqueue_on_commit):
            with self.assertRaisesMessage(QueueError, "OWN_GATES"):
                enqueue(1, rate=OWN)
        with in_production(), self.settings(DEBUG=True), self.assertRaises(QueueError):
            Queue().enqueue(1, rate=OWN)
        self.assertFalse(Job.objects.exists())

    def test_own_rate_is_not_refused_in_production(self):
        with in_production():
            Queue().enqueue_many(range(4), rate=OWN)
        self.assertEqual(len(started()), 4)

    def test_limit_false_and_the_same_key_need_no_setting(self):
        for gates in ({"limit": Limit(9)}, {"rate": False}, QUOTA):
            Queue().enqueue(1, **gates)
        self.assertEqual(len(started()), 3)

    def test_add_applies_both_and_replace_only_the_own(self):
        for mode, wanted in (("add", [0, 1]), ("replace", [0, 1, 2, 3])):
            with self.subTest(mode), self.settings(NOBROKER={"GATES": QUOTA, "OWN_GATES": mode}):
                Queue().enqueue_many([0, 0, 1, 2, 3], rate=Rate(1, HOUR, key=mode + "{payload}"))
                self.assertEqual(sorted(started()), wanted)
                Job.objects.all().cancel()

    @override_settings(NOBROKER={"GATES": {"limit": Limit(1, key="a")}, "OWN_GATES": "add"})
    def test_call_that_has_the_key_of_the_queue_lifts_it_for_no_other(self):
        Queue().enqueue_many(["a", "b", "c"], limit=Limit(1, key="{payload}"))
        self.assertEqual(len(started()), 1)

    @override_settings(NOBROKER={"OWN_GATES": True})
    def test_other_value_is_reported(self):
        self.assertIn('must be "add" or "replace"', conf.problems()[0].message)

    @override_settings(NOBROKER={"GATES": QUOTA})
    def test_gates_of_the_queue_count_towards_the_ten(self):
        with self.assertRaisesMessage(QueueError, "at most 10 limits and rates, not 11"):
            Queue().enqueue(1, limit=[Limit(1, key=str(number)) for number in range(10)])


@skipUnless(SUPPORTED, "needs Django's task framework")
@override_settings(NOBROKER={"GATES": {"ordered": "shop:{shop_id}"}})
class OrderTests(Quiet, TestCase):
    def later(self, task=None):
        return (task or tasks.sync).using(run_after=timezone.now() + timedelta(hours=1))

    def test_job_that_would_leave_the_order_is_refused(self):
        parent = Queue("other").enqueue({"shop_id": 1})
        for task in (
            self.later(),
            tasks.sync.using(after=parent),
            tasks.sync.using(unique=Unique()),
        ):
            with in_production(), self.assertRaisesMessage(QueueError, "pass ordered=False"):
                task.enqueue(1)
        self.assertFalse(Queue().jobs)

    def test_job_may_opt_out_or_lack_the_argument(self):
        self.later().using(ordered=False).enqueue(1)
        self.later(tasks.export).enqueue()
        self.assertEqual(Job.objects.count(), 2)

    def test_job_without_another_gate_may_opt_out(self):
        self.later().using(ordered=False, limit=False, rate=False).enqueue(1)
        self.assertFalse(Job.objects.get().gated)

    def test_stored_job_does_not_fail_of_it_in_production(self):
        Queue("other").enqueue({"shop_id": 1})
        with in_production():
            done = work(lambda job: self.later().enqueue(1) and None, queues=["other"])
        self.assertEqual(done.succeeded, 1)

    @override_settings(NOBROKER={"GATES": {"ordered": "{number}"}})
    def test_schedule_is_never_refused(self):
        schedule("double", tasks.double, args=[1], every=HOUR)
        periodic.run_now("default", "double")
        self.assertEqual(Job.objects.count(), 1)


@skipUnless(SUPPORTED, "needs Django's task framework")
@override_settings(NOBROKER={"GATES": {"limit": Limit(1, key="shop:{number[shop]}")}})
class OddCallTests(Quiet, TestCase):
    def test_call_that_the_key_does_not_fit_lifts_it_for_no_other(self):
        orders = [{"shop": 7, "n": 0}, {"n": 1}, {"shop": 7, "n": 2}, {"shop": 7, "n": 3}]
        results = tasks.double.using(unique=False).enqueue_many([([one], {}) for one in orders])
        jobs = Job.objects.order_by("pk")
        self.assertEqual([result.id for result in results], [str(job.pk) for job in jobs])
        self.assertEqual([job.payload["args"][0] for job in jobs], orders)
        self.assertEqual(Ticket.objects.filter(gate="limit:shop:7").count(), 3)
        self.assertEqual(sorted(payload["args"][0]["n"] for payload in started()), [0, 1])

    def test_refusal_of_a_later_call_leaves_no_job(self):
        task = tasks.double.using(unique=Unique(key="{number[shop]}"))
        with self.assertRaises(QueueError):
            task.enqueue_many([([{"shop": 7}], {}), ([{}], {})])
        self.assertFalse(Job.objects.exists())
