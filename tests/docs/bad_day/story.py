"""The base class of the stories, which run inside the recipe's project."""

import logging
import tempfile
from unittest import mock

from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model
from django.db import connection
from django.test import TestCase, override_settings

from django_nobroker import Job
from django_nobroker.testing import run_due

from .faults import CrashMiddleware, ReplicaRouter
from .service import mail, service

TENANTS = ("acme", "globex")


class Story(TestCase):
    """Each story runs in a transaction, with empty ledgers and an empty MEDIA_ROOT."""

    databases = frozenset({"default", "replica"})

    @classmethod
    def setUpTestData(cls):
        if hasattr(settings, "TENANT_MODEL"):
            for name in TENANTS:
                apps.get_model(settings.TENANT_MODEL)(schema_name=name).save(verbosity=0)

    def setUp(self):
        logging.disable()
        service.reset()
        mail.reset()
        media = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(override_settings(MEDIA_ROOT=media))

    def user(self, name, **fields):
        return get_user_model().objects.create(username=name, email=f"{name}@example.com", **fields)

    def work(self, **options):
        """Run the jobs that are due. Those that fail or sleep are left waiting."""
        with self.captureOnCommitCallbacks(execute=True):
            return run_due(**options)

    def settle(self, dead=0, **options):
        """Run all jobs through their sleeps and retries. Assert how many have died."""
        stats = self.work(skip_delays=True, ignore_rates=True, **options)
        errors = [job.last_error for job in Job.objects.dead()]
        self.assertEqual(len(errors), dead, errors)
        return stats

    def each_job_twice(self):
        return mock.patch.object(CrashMiddleware, "crashed", set())

    def lagging_replica(self):
        """In this block, reads go to a replica that has none of the story's rows."""
        return mock.patch.object(ReplicaRouter, "is_lagging", True)

    def tenants(self):
        """Select each of two tenants in turn, and yield its name."""
        try:
            for tenant in apps.get_model(settings.TENANT_MODEL).objects.order_by("schema_name"):
                connection.set_tenant(tenant)
                yield tenant.schema_name
        finally:
            connection.set_schema_to_public()
