"""The batch, and the hook that cancels a chain. The ledger has the reports and the links."""

from datetime import timedelta

from django.utils import timezone
from workflows.tasks import cancel_chain, count_stock, report

from django_nobroker import Batch, Job, task
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


@task
def take_stock():
    with Batch(name="Stocktaking", subject="stock:2026") as batch:
        for warehouse in range(5):
            count_stock.using(batch=batch, job_id=f"count:{warehouse}").enqueue(warehouse)
        report.using(after=batch, job_id="report").enqueue()


@task(queue_name="links", on_dead=cancel_chain, max_attempts=1, subject="import:1")
def link(name):
    service(name)


class Stocktaking(Story):
    def test_enqueuing_job_is_repeated_before_its_members_run(self):
        take_stock.call()
        take_stock.call()
        self.settle()
        self.assertEqual(service.ledger, [(100,)])

    def test_enqueuing_job_is_repeated_while_a_member_waits(self):
        take_stock.call()
        Job.objects.filter(job_id="count:4").reschedule(timezone.now() + timedelta(hours=1))
        self.assertEqual(self.work().succeeded, 4)
        take_stock.call()
        self.settle()
        self.assertEqual(service.ledger, [(100,)])

    def test_enqueuing_job_is_repeated_after_the_report(self):
        take_stock.call()
        self.settle()
        take_stock.call()
        self.settle()
        self.assertEqual(service.ledger, [(100,)])


class Chain(Story):
    """The first link is dead, and its hook waits for a worker."""

    def setUp(self):
        super().setUp()
        first = link.enqueue("load")
        second = link.using(after=first).enqueue("publish")
        link.using(after_ended=second, subject="cleanup:1").enqueue("clean up")
        self.first = Job.objects.filter(pk=first.id)
        service.refuse(ConnectionError())
        self.work(queue="links")
        service.refuse(None)
        self.assertEqual(Job.objects.filter(task=cancel_chain, state="ready").count(), 1)

    def assert_ran(self, *names):
        self.assertEqual([name for (name,) in service.ledger], [*names])

    def test_hook_runs_twice(self):
        cancel_chain.call(self.first.get().pk)
        self.settle(dead=1)
        self.assert_ran("clean up")

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assert_ran("clean up")

    def test_link_is_retried_first(self):
        self.first.retry()
        self.work(queue="default")
        self.settle()
        self.assert_ran("load", "publish", "clean up")

    def test_link_is_skipped_first(self):
        self.first.skip()
        self.work(queue="default")
        self.settle()
        self.assert_ran("publish", "clean up")

    def test_link_is_discarded_first(self):
        self.first.delete()
        self.settle()
        self.assert_ran("clean up")
