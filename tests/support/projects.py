"""Small projects that need settings of their own. `test_projects` runs each in a new process."""

import sys
from pathlib import Path

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

BACKEND = {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}


def set_up(folder, aliases, **options):
    databases = {
        alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(folder, alias)}
        for alias in aliases
    }
    settings.configure(DATABASES=databases, **options)
    django.setup()
    for alias in aliases:
        call_command("migrate", database=alias, verbosity=0)


def cachalot(folder):
    installed = ["cachalot", "django.contrib.contenttypes", "django_nobroker"]
    set_up(folder, ["default"], INSTALLED_APPS=installed)
    for model in apps.get_models():
        model._base_manager.count()
        with CaptureQueriesContext(connection) as queries:
            model._base_manager.count()
        assert bool(queries) == (model._meta.app_label == "nobroker"), model


def cacheops(folder):
    profile = {"ops": "all", "timeout": 60}
    settings.configure(
        INSTALLED_APPS=["cacheops", "django.contrib.contenttypes", "django_nobroker"],
        CACHEOPS={"*.*": profile, "nobroker.Job": profile},
    )
    django.setup()
    from cacheops.conf import model_profile

    for model in apps.get_models():
        assert (model_profile(model) is None) == (model._meta.app_label == "nobroker"), model


def second_database(folder):
    entry = {"task": "tests.task_samples.add", "args": [1], "every": 10**9}
    set_up(
        folder,
        ["default", "jobs"],
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django_nobroker"],
        TASKS={"default": {**BACKEND, "OPTIONS": {"DATABASE": "jobs"}}},
        NOBROKER={"PERIODIC": {"add": entry}},
    )
    from django_nobroker.db.clock import Ahead
    from django_nobroker.models import Job, Schedule
    from django_nobroker.reports.health import check_all

    for alias in settings.DATABASES:
        call_command("nobroker_work", "--burst", database=alias)
    assert not Schedule.objects.exists()
    Schedule.objects.using("jobs").update(next_at=Ahead(-3600))
    assert check_all().problems[0].startswith("[jobs] Periodic jobs are late")
    call_command("nobroker_work", "--burst", database="jobs")
    assert Job.objects.using("jobs").get().state == "done"
    assert check_all().ok


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
