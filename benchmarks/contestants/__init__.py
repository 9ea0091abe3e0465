"""The contestants: a list of who they are, with a file for each that says how it is driven.

The list imports none of them, since each needs its own project, settings or database.
"""

import importlib
import os
from dataclasses import dataclass, replace

from benchmarks.harness import servers
from benchmarks.harness.servers import MYSQL, POSTGRESQL, RABBITMQ, REDIS, SQLITE

NOBROKER = "django-nobroker"


@dataclass(frozen=True)
class Entry:
    """A contestant on one database: `name` is unique, `package` is what is installed."""

    title: str
    module: str
    database: str
    package: str
    # For those that live in a Django project.
    app: str = ""
    backend: str = ""
    celery_app: str = ""
    # Whether Django prepares its statements on PostgreSQL, as asyncpg does.
    prepared: bool = False
    # Whether a job survives a crash of the machine once enqueue has returned.
    durable: bool = True

    @property
    def name(self):
        """What it is called on a command line."""
        return f"{self.title.replace(' ', '-')}@{self.database}"

    def environment(self, name):
        """Return the variables that its processes need, for a database with this name."""
        found = {"BENCHMARK_DATABASE": self.database, "BENCHMARK_NAME": name}
        found |= servers.broker_variables(self.database, name)
        if self.app:
            found |= {
                "DJANGO_SETTINGS_MODULE": "benchmarks.harness.settings",
                "BENCHMARK_APP": self.app,
                "BENCHMARK_BACKEND": self.backend,
                "BENCHMARK_CELERY": self.celery_app,
                "BENCHMARK_PREPARED": "yes" if self.prepared else "",
            }
        return found

    def load(self, name):
        """Return the contestant, for a database with this name; sets up Django if it needs it."""
        os.environ.update(self.environment(name))
        if self.app:
            import django

            django.setup()
        module = importlib.import_module(f"{__name__}.{self.module}")
        return module.Contestant(self.database, name)


def _ours(database):
    backend = "django_nobroker.backend.NobrokerBackend"
    return [
        Entry(NOBROKER, "nobroker", database, NOBROKER, "django_nobroker", backend),
        Entry(
            f"{NOBROKER} tasks", "nobroker_tasks", database, NOBROKER, "django_nobroker", backend
        ),
    ]


def _django(database):
    return [
        Entry(
            "django-ox",
            "django_ox",
            database,
            package="django-ox",
            app="django_ox",
            backend="django_ox.backend.OxBackend",
        ),
        Entry(
            "django-tasks-db",
            "django_tasks_db",
            database,
            package="django-tasks-db",
            app="django_tasks_db",
            backend="django_tasks_db.DatabaseBackend",
        ),
    ]


ENTRIES = [
    *_ours(POSTGRESQL),
    *(replace(one, title=f"{one.title} prepared", prepared=True) for one in _ours(POSTGRESQL)),
    Entry(
        f"{NOBROKER} celery",
        "nobroker_celery",
        POSTGRESQL,
        package=NOBROKER,
        app="django_nobroker",
        celery_app=f"{__name__}.nobroker_celery.app",
    ),
    Entry("pgqueuer", "pgqueuer", POSTGRESQL, "pgqueuer"),
    Entry("procrastinate", "procrastinate", POSTGRESQL, "procrastinate"),
    Entry(
        "potatoq",
        "potatoq",
        POSTGRESQL,
        package="potatoq",
        app="potatoq.contrib.django",
        backend="potatoq.contrib.django.tasks.PotatoqBackend",
    ),
    *_django(POSTGRESQL),
    *_ours(MYSQL),
    *_django(MYSQL),
    *_ours(SQLITE),
    Entry("huey", "huey", SQLITE, "huey"),
    *_django(SQLITE),
    Entry("Celery", "celery", REDIS, "celery", durable=False),
    Entry("Dramatiq", "dramatiq", REDIS, "dramatiq", durable=False),
    Entry("Celery", "celery", RABBITMQ, "celery", durable=False),
]


def named(name):
    """Return the entry with this name."""
    [found] = [entry for entry in ENTRIES if entry.name == name]
    return found


def available(entries):
    """Return the entries, without those whose optional server isn't running."""
    kinds = servers.available(entry.database for entry in entries)
    return [entry for entry in entries if entry.database in kinds]
