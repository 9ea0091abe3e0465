"""Each event of the kit has the effect that it claims, on a task that handles none of them."""

from uuid import UUID

from shop.models import Order
from shop.tasks import ship

from tests.docs.bad_day.service import mail, service
from tests.docs.bad_day.story import Story


class Events(Story):
    def setUp(self):
        super().setUp()
        self.order = Order.objects.create(name="tea")
        ship.enqueue(str(self.order.pk))

    def test_good_day(self):
        self.settle()
        self.assertEqual(service.ledger, [("tea",)])
        self.assertEqual(mail.ledger, [("ann@example.com", "Shipped", "tea")])

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assertEqual((len(service.ledger), len(mail.ledger)), (2, 2))

    def test_answer_is_lost(self):
        service.lose_answer()
        self.settle()
        self.assertEqual((len(service.ledger), len(mail.ledger)), (2, 1))

    def test_replica_lags(self):
        with self.lagging_replica():
            self.assertEqual(self.work().succeeded, 0)
        self.settle()
        self.assertEqual(service.ledger, [("tea",)])

    def test_row_is_deleted_during_the_call(self):
        service.meanwhile(self.order.delete)
        self.settle(dead=1)

    def test_service_refuses(self):
        service.refuse(ValueError("No."))
        self.settle(dead=1)
        self.assertEqual((len(service.requests), service.ledger), (3, []))


class Tenants(Story):
    def test_each_job_sees_its_own_row(self):
        for name in self.tenants():
            ship.enqueue(str(Order.objects.create(pk=UUID(int=1), name=name).pk))
        self.settle()
        self.assertEqual(service.ledger, [("acme",), ("globex",)])
