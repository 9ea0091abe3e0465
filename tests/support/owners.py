"""A middleware that stores whatever `caller()` has set, and restores it in the job."""

from contextlib import contextmanager
from contextvars import ContextVar
from unittest import mock

from django.test import override_settings

current = ContextVar("caller")
in_production = mock.patch("django_nobroker.compat.is_test_run", lambda: False)


@contextmanager
def caller(**values):
    token = current.set(values)
    try:
        yield
    finally:
        current.reset(token)


class Middleware:
    metadata_roles = {"org": "owner", "api_token": "owner", "user": "context", "request": "trace"}

    def enqueue(self, metadata):
        metadata.update(current.get({}))

    def run(self, job):
        return caller(**job.metadata)


def using(*classes):
    paths = [f"{one.__module__}.{one.__name__}" for one in classes]
    return override_settings(NOBROKER={"MIDDLEWARE": paths})
