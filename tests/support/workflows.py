"""Sample batches and limits."""

from django_nobroker import Batch, Limit
from tests.gates.base import GatesMixin


class WorkflowMixin(GatesMixin):
    def workflow(self, payloads="ab", **options):
        """Enqueue a report before its batch's members, so that it has the lowest ID."""
        with Batch(name="Import") as batch:
            self.report = self.queue.enqueue("report", after=batch)
            self.members = self.queue.enqueue_many(payloads, batch=batch, max_attempts=1, **options)
        return batch

    def bury_second(self):
        first, second = self.lease("a", "b")
        self.queue.ack(first)
        self.queue.nack(second)
        return second


SHOP = Limit(2, key="shop:{payload[0]}")
