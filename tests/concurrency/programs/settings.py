"""Settings of the processes that these tests start: the suite's, changed as a test asks.

NOBROKER_TEST_CHANGES  JSON: {"NOBROKER": ..., "DATABASE": ..., "DEBUG": ...}
"""

import json
import os

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES, INSTALLED_APPS

_changes = json.loads(os.environ.get("NOBROKER_TEST_CHANGES") or "{}")

# Many processes are started, and none of them shows the admin: so none imports it.
INSTALLED_APPS = [
    "django.contrib.admin.apps.SimpleAdminConfig" if app == "django.contrib.admin" else app
    for app in INSTALLED_APPS
]
ROOT_URLCONF = None

DEBUG = _changes.get("DEBUG", False)
NOBROKER = _changes.get("NOBROKER", {})

for _name, _value in _changes.get("DATABASE", {}).items():
    if isinstance(_value, dict):
        DATABASES["default"].setdefault(_name, {}).update(_value)
    else:
        DATABASES["default"][_name] = _value
