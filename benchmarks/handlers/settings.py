"""The settings of the other benchmarks, with a model for the handlers to use."""

import os

from benchmarks.harness import servers
from benchmarks.harness.settings import *  # noqa: F403

INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]  # noqa: F405
NOBROKER = {}
if os.environ.get("BENCHMARK_BROKER") == servers.REDIS:
    POTATOQ["broker_url"] = servers.redis_url()  # noqa: F405
