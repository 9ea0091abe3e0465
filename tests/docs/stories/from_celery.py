"""The relay that hands the broker's remaining messages to the ported task."""

from from_celery.tasks import charge_from_celery

from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


class Relay(Story):
    def deliver(self, message_id, number):
        charge_from_celery.apply([number], task_id=message_id, throw=True)

    def test_message_is_redelivered_before_and_after_its_job(self):
        self.deliver("first", 7)
        self.deliver("first", 7)
        self.settle()
        self.deliver("first", 7)
        self.settle()
        self.assertEqual(service.ledger, [(7,)])

    def test_other_calls_with_equal_arguments_all_run(self):
        self.deliver("first", 7)
        self.deliver("second", 7)
        charge_from_celery(7)
        charge_from_celery(number=7)
        self.settle()
        self.assertEqual(service.ledger, [(7,)] * 4)
