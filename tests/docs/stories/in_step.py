"""The guide to keeping a search index or another system in step."""

from uuid import UUID

from shop.accounts import start_pulling, stop_pulling, sync_now
from shop.catalog import raise_prices, reindex
from shop.models import Account, Product

from django_nobroker import Job
from django_nobroker.models import Schedule
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


def index(schema=None):
    """Return the price of each name in the index. Requests apply in the order of their versions."""
    documents = {}
    for written_in, _, written in sorted(service.ledger, key=lambda request: request[1]):
        if written_in == schema:
            documents |= written
    return {document["name"]: document["price"] for document in documents.values() if document}


def schedules():
    return Schedule.objects.filter(name__startswith="pull:").count()


class Index(Story):
    def setUp(self):
        super().setUp()
        self.kettle = Product.objects.create(name="kettle", price=20)

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assertEqual((len(service.ledger), index()), (2, {"kettle": 20}))

    def test_answer_is_lost_and_the_row_changes_before_the_retry(self):
        service.lose_answer()
        self.work()
        raise_prices(Product.objects.filter(price=20), 5)
        self.settle()
        self.assertEqual(index(), {"kettle": 25})

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assertEqual(index(), {"kettle": 20})

    def test_row_changes_during_the_request(self):
        service.meanwhile(lambda: raise_prices(Product.objects.all(), 5))
        self.settle()
        self.assertEqual(index(), {"kettle": 25})

    def test_row_is_deleted_during_the_request(self):
        service.meanwhile(self.kettle.delete)
        self.settle()
        self.assertEqual((len(service.ledger), index()), (2, {}))

    def test_bad_documents_fail_only_their_own_jobs(self):
        Product.objects.create(name="x" * 30, price=1)
        Product.objects.create(name="no price", price=None)
        self.settle(dead=2)
        self.assertEqual(index(), {"kettle": 20})
        self.assertEqual(Job.objects.get(last_error__endswith="too long").attempts, 1)

    def test_retry_of_the_dead_letters_ends_a_long_outage(self):
        service.refuse(ConnectionError())
        self.settle(dead=1)
        service.refuse(None)
        Job.objects.dead().retry()
        self.settle()
        self.assertEqual(index(), {"kettle": 20})

    def test_reindex_adds_rows_that_sent_no_signal(self):
        Product.objects.bulk_create([Product(name="pot", price=9)])
        reindex(Product.objects.values_list("pk", flat=True), priority=-10)
        self.settle()
        self.assertEqual(index(), {"kettle": 20, "pot": 9})


class Pull(Story):
    def setUp(self):
        super().setUp()
        self.account = Account.objects.create(name="ann")
        start_pulling(self.account)
        sync_now(self.account)

    def test_repeated_clicks_are_merged(self):
        sync_now(self.account)
        self.settle()
        self.assertEqual(service.ledger, [("ann",)])

    def test_click_wakes_the_retry_after_a_lost_answer(self):
        service.lose_answer()
        self.work()
        failed = Job.objects.about(self.account).get()
        sync_now(self.account)
        self.work()
        failed.refresh_from_db()
        self.assertEqual((failed.state, failed.attempts), ("done", 2))

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assertEqual(service.ledger, [("ann",)])

    def test_account_is_deleted_before_the_job_runs(self):
        self.assertEqual(schedules(), 1)
        self.account.delete()
        self.settle()
        self.assertEqual((service.requests, schedules()), ([], 0))

    def test_account_that_is_refused_can_be_stopped(self):
        service.refuse(PermissionError("The token was revoked."))
        self.settle(dead=1)
        stop_pulling(self.account)
        self.assertEqual(schedules(), 0)


class Tenants(Story):
    def test_equal_ids_reach_each_tenants_index(self):
        for name in self.tenants():
            Product.objects.create(pk=UUID(int=1), name=name, price=1)
        self.settle()
        self.assertEqual([index("acme"), index("globex")], [{"acme": 1}, {"globex": 1}])

    def test_equal_ids_are_pulled_for_each_tenant(self):
        for name in self.tenants():
            sync_now(Account.objects.create(pk=UUID(int=1), name=name))
        self.settle()
        self.assertCountEqual(service.ledger, [("acme",), ("globex",)])
