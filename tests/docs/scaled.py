"""Makes the snoozes, backoffs and time limits of a guide pass SPEED times as fast."""

import time

import django_nobroker

SPEED = 25
# Speeds up the times in the settings too, which are those of deploy.md.
SETTINGS = f"""
NOBROKER["TIMEOUT"] /= {SPEED}
NOBROKER["BACKOFF"] = {{"base": 1 / {SPEED}, "max_delay": 300 / {SPEED}}}
"""
SNOOZE = {"from django_nobroker import Snooze": "from tests.docs.scaled import Snooze"}


def now():
    return time.time() * SPEED


class Snooze(django_nobroker.Snooze):
    def __init__(self, seconds, **options):
        super().__init__(seconds / SPEED, **options)
