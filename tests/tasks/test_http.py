"""Failure hooks and expiry also apply to jobs that are claimed over HTTP."""

from django.test import TransactionTestCase

from django_nobroker import policy
from django_nobroker.testing import JobAssertions
from tests.api.base import APIMixin
from tests.support.hooks import clean_up
from tests.support.work import states


@policy(on_dead=clean_up)
def resize(job):
    pass


class HTTPTests(APIMixin, JobAssertions, TransactionTestCase):
    def test_last_failure_enqueues_the_hook(self):
        self.configure(QUEUES={"images": {"HANDLER": f"{__name__}.resize"}})
        job = self.queue.enqueue({}, max_attempts=1)
        self.settle("fail", self.claim())
        self.assertEnqueued(clean_up, args=[job.id], count=1)

    def test_expired_job_is_not_handed_out(self):
        late, timely = self.queue.enqueue(1, expires=0), self.queue.enqueue(2, expires=600)
        self.assertEqual(self.claim()["id"], timely.id)
        self.assertEqual(states(late), ["cancelled"])
