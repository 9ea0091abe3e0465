"""Two tenants whose rows have the same IDs."""

from django.http import Http404
from django.test import RequestFactory
from limits.tasks import update_balance
from task_results.imports import import_rows
from task_results.views import import_progress
from webhooks.models import Endpoint
from webhooks.tasks import publish

from django_nobroker import Limit
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story

from .webhooks import mock_endpoints


class EqualIds(Story):
    def test_broken_endpoint_does_not_block_the_other_tenant(self):
        self.enterContext(mock_endpoints())
        ann = self.user("ann")
        paths = {"acme": "/status/500", "globex": "/globex"}
        for name in self.tenants():
            publish(Endpoint.objects.create(customer=ann, url=f"http://127.0.0.1{paths[name]}"), 1)
        self.work()
        self.assertEqual(service.ledger, [("/globex", 1)])

    def test_progress_is_shown_only_to_the_jobs_tenant(self):
        request = RequestFactory().get("/")
        request.user = self.user("ann")
        task = import_rows.using(subject=request.user)
        results = {name: task.enqueue([name]) for name in self.tenants()}
        self.settle()
        for name in self.tenants():
            for owner, result in results.items():
                if owner == name:
                    self.assertContains(import_progress(request, result.id), '"done"')
                else:
                    self.assertRaises(Http404, import_progress, request, result.id)

    def started_during_first_job(self):
        """Return how many jobs another worker can run while the first one is running."""
        counts = []
        service.meanwhile(lambda: counts.append(self.work().succeeded))
        self.settle()
        self.assertEqual(service.ledger, [(7,), (7,)])
        return counts[0]

    def test_shared_key_makes_a_tenant_wait_but_loses_no_job(self):
        for _ in self.tenants():
            update_balance.enqueue(7)
        self.assertEqual(self.started_during_first_job(), 0)

    def test_key_with_the_tenant_is_not_shared(self):
        for name in self.tenants():
            update_balance.using(limit=Limit(1, key=name + ":account:{account_id}")).enqueue(7)
        self.assertEqual(self.started_during_first_job(), 1)
