"""The settings of a site's workers. All aliases lead to the test's database."""

import os
from copy import deepcopy

from tests.concurrency.programs.settings import *  # noqa: F403
from tests.concurrency.programs.settings import DATABASES, INSTALLED_APPS
from tests.settings import DATABASE_ROUTERS

PARTS = os.environ["FURNISHED_PARTS"].split(",")

INSTALLED_APPS = [*INSTALLED_APPS, "tests.furnished"]
DATABASE_ROUTERS = ["tests.furnished.parts.Router", *DATABASE_ROUTERS]
NOBROKER = {"BACKOFF": {"base": 0}, "MIDDLEWARE": []}

if "pool" in PARTS:
    DATABASES["default"]["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 17}

if "pgbouncer" in PARTS:
    DATABASES["default"]["DISABLE_SERVER_SIDE_CURSORS"] = True
    NOBROKER["NOTIFY"] = False

for _alias in {"replica", "second_replica", "log_database", "job_database"}.intersection(PARTS):
    DATABASES[_alias] = deepcopy(DATABASES["default"])

if "log_table" in PARTS:
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {
            "console": {"class": "logging.StreamHandler"},
            "table": {"class": "tests.furnished.parts.TableHandler"},
        },
        "loggers": {
            "shop": {"handlers": ["table"], "level": "INFO"},
            "django_nobroker": {"handlers": ["console", "table"], "level": "INFO"},
        },
    }

if "database_cache" in PARTS:
    _backend = "django.core.cache.backends.db.DatabaseCache"
    CACHES = {"default": {"BACKEND": _backend, "LOCATION": "furnished_cache"}}

if "tenant" in PARTS:
    NOBROKER["MIDDLEWARE"].append("tests.furnished.parts.SessionTenantMiddleware")

if "django_tenants" in PARTS:
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    NOBROKER["MIDDLEWARE"].append("tests.furnished.parts.SchemaMiddleware")

if "celery" in PARTS:
    NOBROKER["CELERY_APP"] = "tests.furnished.celery.app"

if "other_app" in PARTS:
    INSTALLED_APPS.append("tests.furnished.other_app")

if "sentry" in PARTS:
    import sentry_sdk

    sentry_sdk.init(dsn=os.environ["FURNISHED_DSN"], traces_sample_rate=1.0)
