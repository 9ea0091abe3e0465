"""Settings of every contestant that lives in a Django project.

BENCHMARK_DATABASE  postgresql, mysql or sqlite
BENCHMARK_NAME      the name of the database, or the path of the file
BENCHMARK_APP       the app that is measured
BENCHMARK_BACKEND   the backend for Django's tasks, if it has one
BENCHMARK_TASK_OPTIONS  JSON: the OPTIONS of that backend
BENCHMARK_CELERY    the Celery application that django-nobroker runs, if any
BENCHMARK_PREPARED  if not empty, statements are prepared on PostgreSQL
BENCHMARK_NOBROKER  JSON: settings of django-nobroker, beside the handlers
BENCHMARK_UNTUNED   if not empty, potatoq has its default settings
BENCHMARK_LOGGING   "default" leaves the logging as a new project has it
"""

import json
import os

from benchmarks.harness import servers

env = os.environ.get

DATABASES = {
    "default": servers.django_settings(os.environ["BENCHMARK_DATABASE"], env("BENCHMARK_NAME"))
}
if env("BENCHMARK_PREPARED"):
    DATABASES["default"]["OPTIONS"] |= {"server_side_binding": True, "prepare_threshold": 5}
INSTALLED_APPS = [os.environ["BENCHMARK_APP"]]
if "potatoq.contrib.django" in INSTALLED_APPS:
    # It only runs the tasks of installed apps.
    INSTALLED_APPS.append("benchmarks")
    # Otherwise it closes Django's connection after each task.
    DATABASES["default"]["CONN_MAX_AGE"] = None
if env("BENCHMARK_BACKEND"):
    _options = json.loads(env("BENCHMARK_TASK_OPTIONS") or "{}")
    TASKS = {"default": {"BACKEND": env("BENCHMARK_BACKEND"), "OPTIONS": _options}}
NOBROKER = {
    "QUEUES": {
        "noop": {"HANDLER": "benchmarks.contestants.nobroker.noop"},
        "stamp": {"HANDLER": "benchmarks.contestants.nobroker.stamp"},
    },
    "CELERY_APP": env("BENCHMARK_CELERY") or None,
    **json.loads(env("BENCHMARK_NOBROKER") or "{}"),
}
POTATOQ = {"task_ignore_result": True, "task_time_limit": None, "worker_enable_scheduler": False}
if env("BENCHMARK_UNTUNED"):
    POTATOQ = {}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
# Errors only: a line a job would be what is measured.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"level": "ERROR", "handlers": ["console"]},
    # Django's own says INFO, and logs a line when a task begins and when it ends.
    "loggers": {"django": {"level": "ERROR"}},
}
if env("BENCHMARK_LOGGING") == "default":
    LOGGING = {}
SECRET_KEY = "for the benchmarks only"
USE_TZ = True
