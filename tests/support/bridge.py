"""Jobs and workers of the Celery bridge."""

from django_nobroker import Job
from tests.celery_bridge.base import SETTINGS, BridgeMixin
from tests.concurrency.stage import QUICK, ProcessTestCase


def states():
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


class WorkerTestCase(BridgeMixin, ProcessTestCase):
    nobroker = QUICK | SETTINGS
    forks = False

    def setUp(self):
        super().setUp()
        self.configure(result_backend=f"file://{self.scene}")

    def work_until(self, condition):
        """Run a worker, and replace it whenever it dies."""
        while not condition():
            self.worker()
            self.wait_for(lambda: self.programs[-1].has_ended or condition(), "the end")
            self.assertLess(len(self.programs), 20, self.everything_said())
