"""Settings of the suite and of the workers that it starts; `runtests.py` says what may be chosen.

NOBROKER_TEST_DATABASE  sqlite (the default), postgresql or mysql
NOBROKER_TEST_RUN       a word of this run's own, so that two runs on one server do not meet
NOBROKER_TEST_DIR       where this run keeps its SQLite files
NOBROKER_TEST_DBNAME    for a process that a test starts: the database that the test is using

`tests/support/citus.py` describes how to run the suite on a Citus cluster.
"""

import os
import tempfile
from pathlib import Path

env = os.environ.get


def sqlite():
    directory = Path(env("NOBROKER_TEST_DIR") or tempfile.gettempdir())
    return {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": ":memory:",
        "OPTIONS": {
            "transaction_mode": "IMMEDIATE",
            "timeout": 30,
            # No test turns the machine off, so none waits for the disk.
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF;",
        },
        # A file, because the workers that tests start cannot see another process's memory.
        "TEST": {"NAME": str(directory / "nobroker_tests.sqlite3")},
    }


def postgresql():
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "HOST": env("POSTGRES_HOST", "127.0.0.1"),
        "PORT": env("POSTGRES_PORT", "5432"),
        "USER": env("POSTGRES_USER", "postgres"),
        "PASSWORD": env("POSTGRES_PASSWORD", ""),
        "OPTIONS": {"options": "-c synchronous_commit=off"},
        "TEST": {"NAME": test_name()},
    }


def mysql():
    return {
        "ENGINE": "django.db.backends.mysql",
        # Always there, readable by all and writable by none; only the test database is written.
        "NAME": "information_schema",
        "HOST": env("MYSQL_HOST", "127.0.0.1"),
        "PORT": env("MYSQL_PORT", "3306"),
        "USER": env("MYSQL_USER", "root"),
        "PASSWORD": env("MYSQL_PASSWORD", ""),
        # MySQL's own client library encrypts by default, and then a proxy of the tests could not
        # find a statement in what passes through it.
        "OPTIONS": {"charset": "utf8mb4", "ssl_mode": "DISABLED"},
        "TEST": {"NAME": test_name(), "CHARSET": "utf8mb4"},
    }


def test_name():
    return "_".join(filter(None, ("test_nobroker", env("NOBROKER_TEST_RUN"))))


DATABASE = {"sqlite": sqlite, "postgresql": postgresql, "mysql": mysql}[
    env("NOBROKER_TEST_DATABASE") or "sqlite"
]()
DATABASE["NAME"] = env("NOBROKER_TEST_DBNAME") or DATABASE["NAME"]
DATABASES = {"default": DATABASE}
DATABASE_ROUTERS = ["tests.support.router.StrictRouter"]

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "django_nobroker",
    "testproject.shop",
    "tests",
]

MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]
ROOT_URLCONF = "tests.admin.urls"
STATIC_URL = "/static/"

TASKS = {"default": {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}}

DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
# That a commit does not wait for the disk.
SILENCED_SYSTEM_CHECKS = ["nobroker.W004"]
SECRET_KEY = "for the tests only"
USE_TZ = True
