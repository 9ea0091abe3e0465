"""Gives a test a second database."""

from contextlib import contextmanager
from unittest import mock

from django.db import connections


@contextmanager
def added_database(test_class, alias="other", **changes):
    """Add an alias with the settings of "default" and these changes, for a class's tests."""
    settings = connections.settings["default"] | changes
    with (
        mock.patch.dict(connections.settings, {alias: settings}),
        mock.patch.object(test_class, "databases", {*test_class.databases, alias}),
    ):
        yield settings
