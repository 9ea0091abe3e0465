from contextlib import nullcontext
from unittest import mock

from celery import _state
from django.core.checks.registry import registry
from django.db.models.signals import post_migrate, pre_migrate
from django.test import override_settings

from django_nobroker.celery import app, checks, execution, install, outbox
from django_nobroker.integrations import adapters
from django_nobroker.signals import job_dead

from . import project

SETTINGS = {"CELERY_APP": "tests.celery_bridge.project.app"}


class BridgeMixin:
    """Turns the bridge on for one test."""

    def setUp(self):
        super().setUp()
        self.enterContext(override_settings(NOBROKER=SETTINGS))
        self.enterContext(mock.patch.dict(adapters.registry))
        self.enterContext(mock.patch("celery.app.trace.logger.disabled", True))
        self.enterContext(mock.patch("celery.worker.request.logger.disabled", True))
        self.enterContext(mock.patch("celery.app.builtins.logger.disabled", True))
        self.enterContext(mock.patch.object(_state, "default_app", None))
        self.addCleanup(job_dead.disconnect, execution.report_death)
        self.addCleanup(registry.registered_checks.discard, checks.check_celery)
        self.addCleanup(pre_migrate.disconnect, outbox.before_migrate)
        self.addCleanup(post_migrate.disconnect, outbox.after_migrate)
        self.addCleanup(project.calls.clear)
        install()
        self.configure()

    def configure(self, **config):
        """Replace the project's application with one that has these settings."""
        self.app = self.enterContext(mock.patch.object(project, "app", project.make_app(**config)))
        self.app.set_current()
        app._load.cache_clear()

    def skip_celery_startup(self):
        """Keep a worker with threads from setting up Celery's logging for this whole process."""
        for adapter in adapters.registry.values():
            serving = nullcontext(lambda: None)
            self.enterContext(mock.patch.object(adapter, "serving", return_value=serving))

    def task(self, name):
        return self.app.tasks[name]
