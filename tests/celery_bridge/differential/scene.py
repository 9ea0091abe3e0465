"""What the scenarios and their worker share: files, and the settings that tell the sides apart."""

import os
import time
import warnings
from pathlib import Path

from celery import signals
from celery.exceptions import SecurityWarning

NOTES = Path(os.environ.get("DIFFERENTIAL_NOTES", ""))
SETTINGS = {
    "broker_url": os.environ.get("DIFFERENTIAL_BROKER"),
    "result_backend": os.environ.get("DIFFERENTIAL_RESULTS"),
    "worker_prefetch_multiplier": 1,
}


def note(topic, value=""):
    with (NOTES / topic).open("a") as file:
        file.write(f"{value}\n")


def notes(topic):
    return (NOTES / topic).read_text().splitlines() if (NOTES / topic).exists() else []


def wait_for(condition):
    until = time.monotonic() + 50
    while not (found := condition()):
        if time.monotonic() > until:
            raise TimeoutError
        time.sleep(0.02)
    return found


@signals.celeryd_init.connect
def allow_root(**kwargs):
    # The suite's settings turn warnings into errors.
    warnings.simplefilter("ignore", SecurityWarning)
