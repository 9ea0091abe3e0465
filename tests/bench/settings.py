"""Settings of a project that makes measuring hard: two databases, a router, DEBUG and much log."""

from django_nobroker.tasks import FRAMEWORK
from tests.settings import *  # noqa: F403
from tests.settings import DATABASES

DEBUG = True
DATABASES = {
    "default": {**DATABASES["default"], "NAME": "/nonexistent/nobroker_no_such_database"},
    "jobs": DATABASES["default"],
}
DATABASE_ROUTERS = ["tests.bench.settings.Nowhere"]
NOBROKER = {"DATABASE": "jobs", "QUEUES": {"bench": {"HANDLER": "tests.bench.settings.nosuch"}}}
TASKS = {"default": {"BACKEND": f"{FRAMEWORK}.backends.dummy.DummyBackend", "QUEUES": []}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stdout": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}},
    "root": {"handlers": ["stdout"], "level": "DEBUG"},
}


class Nowhere:
    """Sends everything to a database that is not there, and lets no table be made."""

    def db_for_read(self, model, **hints):
        return "default"

    db_for_write = db_for_read

    def allow_migrate(self, alias, label, **hints):
        return False
