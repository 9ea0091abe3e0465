"""A module that takes its time to be imported."""

import time

print("importing")  # noqa: T201
time.sleep(60)


def handler(job):
    pass
