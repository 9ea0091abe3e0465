"""django-multitenant must keep its tenant in the context, or jobs read other tenants' rows."""

import sys
from contextlib import contextmanager
from types import SimpleNamespace

from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from tests.support.work import Quiet, states, work


@contextmanager
def imported(*, uses_asgiref):
    settings = SimpleNamespace(TENANT_USE_ASGIREF=uses_asgiref)
    modules = {"django_multitenant": SimpleNamespace(), "django_multitenant.settings": settings}
    # patch.dict() would also drop the modules that are imported meanwhile.
    sys.modules.update(modules)
    try:
        yield
    finally:
        for name in modules:
            del sys.modules[name]


def is_reported():
    return "nobroker.E014" in {message.id for message in run_checks()}


@tag("any-database")
class MultitenantTests(Quiet, TransactionTestCase):
    def test_check_fails_and_workers_do_not_start_without_the_setting(self):
        job = Queue().enqueue(1)
        with imported(uses_asgiref=False):
            self.assertTrue(is_reported())
            with self.assertRaisesMessage(ImproperlyConfigured, "TENANT_USE_ASGIREF = True"):
                work(id)
            with self.assertRaisesMessage(CommandError, "TENANT_USE_ASGIREF = True"):
                call_command("nobroker_work", "--burst")
        self.assertEqual(states(job), ["ready"])

    def test_project_with_the_setting_or_without_the_library_passes(self):
        self.assertFalse(is_reported())
        with imported(uses_asgiref=True):
            self.assertFalse(is_reported())

    def test_worker_starts_if_the_check_is_silenced(self):
        Queue().enqueue(1)
        with imported(uses_asgiref=False), self.settings(SILENCED_SYSTEM_CHECKS=["nobroker.E014"]):
            self.assertEqual(work(id).succeeded, 1)
