"""Settings of the workers: mail about dead jobs is written to files in the test's scene."""

import os

import django

from tests.concurrency.programs.settings import *  # noqa: F403

_backend = "django.core.mail.backends.filebased.EmailBackend"
_directory = os.path.join(os.environ["NOBROKER_TEST_SCENE"], "mail")

ADMINS = ["admin@example.com"] if django.VERSION >= (6, 0) else [("", "admin@example.com")]
if django.VERSION >= (6, 1):
    MAILERS = {"default": {"BACKEND": _backend, "OPTIONS": {"file_path": _directory}}}
else:
    EMAIL_BACKEND, EMAIL_FILE_PATH = _backend, _directory
