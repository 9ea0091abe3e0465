"""The settings of the other benchmarks, with a model for the handlers to use."""

from benchmarks.settings import *  # noqa: F403

INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes"]  # noqa: F405
NOBROKER = {}
