"""The suite's settings for PostgreSQL, with each package set up as its own guide says."""

import os
import warnings

import structlog

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES, INSTALLED_APPS, MIDDLEWARE

# Other packages use deprecated features.
warnings.resetwarnings()

DATABASES["default"]["ENGINE"] = "django_prometheus.db.backends.postgresql"
DATABASES["default"]["TEST"] = {"NAME": f"test_nobroker_packages_{os.getpid()}"}
# The suite's router would take the queries of signal receivers for our own.
DATABASE_ROUTERS = []
INSTALLED_APPS = [
    *(app for app in INSTALLED_APPS if not app.startswith("test")),
    "auditlog",
    "django_prometheus",
    "django_structlog",
    "guardian",
    "pghistory",
    "pgtrigger",
    "reversion",
    "silk",
    "simple_history",
    "tests.packages",
    "django_cleanup.apps.CleanupConfig",
]
MIDDLEWARE = [
    *MIDDLEWARE,
    "auditlog.middleware.AuditlogMiddleware",
    "django_structlog.middlewares.RequestMiddleware",
    "pghistory.middleware.HistoryMiddleware",
    "reversion.middleware.RevisionMiddleware",
    "silk.middleware.SilkyMiddleware",
    "simple_history.middleware.HistoryRequestMiddleware",
]
AUTHENTICATION_BACKENDS = [
    "django.contrib.auth.backends.ModelBackend",
    "guardian.backends.ObjectPermissionBackend",
]
ROOT_URLCONF = "tests.packages.urls"
MEDIA_ROOT = os.environ.get("NOBROKER_TEST_MEDIA", "")

AUDITLOG_INCLUDE_ALL_MODELS = True
AUDITLOG_EXCLUDE_TRACKING_MODELS = ["nobroker", "silk"]
# This app has no migrations.
PGTRIGGER_MIGRATIONS = False
PGTRIGGER_INSTALL_ON_MIGRATE = True
DJANGO_STRUCTLOG_DJANGO_TASKS_ENABLED = True
CACHES = {
    name: {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}
    for name in ("default", "django_structlog")
}
structlog.configure([structlog.contextvars.merge_contextvars, structlog.processors.JSONRenderer()])
