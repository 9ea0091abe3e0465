"""What programs that tests start have in common; see `forked`. Nothing here opens a connection."""

import os

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "tests.concurrency.programs.settings"
django.setup()

from django_nobroker.management.commands import nobroker_work  # noqa: E402, F401

from . import handlers  # noqa: E402, F401
