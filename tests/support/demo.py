"""Runs the demo of the example project, or that of a release, in a process."""

import os
from pathlib import Path

from .processes import ROOT, finish, spawn

# The demo's sign-ups would otherwise spend most of its time on hashing.
SETTINGS = """
from testproject.settings import *

PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""


def run_demo(checkout, directory, timeout, **variables):
    """Run the checkout's demo on SQLite with its files in `directory`, and return its output."""
    Path(directory, "demo_settings.py").write_text(SETTINGS, encoding="utf-8")
    env = os.environ | {
        "DJANGO_SETTINGS_MODULE": "demo_settings",
        "NOBROKER_DEMO_DATABASE": "sqlite",
        "NOBROKER_DEMO_DIR": str(directory),
        "PYTHONPATH": os.pathsep.join((str(directory), str(ROOT))),
    }
    manage = checkout / "testproject" / "manage.py"
    return finish(spawn(manage, "demo", env=env | variables, cwd=checkout), timeout=timeout)
